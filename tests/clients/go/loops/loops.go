// Package loops has the write loops that run.py describes.
package loops

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

// Run never returns.
func Run(push func(key, number string) error) {
	for _, key := range strings.Fields(os.Getenv("KEYS")) {
		go func() {
			for number := 0; ; number++ {
				if err := push(key, strconv.Itoa(number)); err != nil {
					fmt.Println("err", key, number, err)
				} else {
					fmt.Println("ok", key, number)
				}
				time.Sleep(50 * time.Millisecond)
			}
		}()
	}
	select {}
}
