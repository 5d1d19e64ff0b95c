package main

import (
	"clients/loops"
	"context"
	"log"
	"net"
	"os"
	"time"

	"github.com/redis/rueidis"
)

func main() {
	// guide: begin
	options := rueidis.ClientOption{
		InitAddress:      []string{"balancer:6379"},
		Password:         "a-long-password",
		Dialer:           net.Dialer{Timeout: time.Second},
		ConnWriteTimeout: 3 * time.Second,
	}
	// guide: end
	switch os.Getenv("TOPOLOGY") {
	case "sentinel":
		// guide: begin
		options.InitAddress = []string{"db-1:26379", "db-2:26379", "db-3:26379"}
		options.Sentinel = rueidis.SentinelOption{
			MasterSet:               "mymaster",
			Dialer:                  net.Dialer{Timeout: time.Second, KeepAlive: time.Second},
			TopologyRefreshInterval: time.Second,
		}
		// guide: end
	case "shards":
		// guide: begin
		options.InitAddress = []string{"db-1:7000", "db-2:7000", "db-3:7000"}
		options.ClusterOption.ShardsRefreshInterval = time.Second
		// guide: end
	}
	// guide: begin
	client, err := rueidis.NewClient(options)
	// guide: end
	if err != nil {
		log.Fatal(err)
	}
	loops.Run(func(key, number string) error {
		return client.Do(context.Background(), client.B().Rpush().Key(key).Element(number).Build()).Error()
	})
}
