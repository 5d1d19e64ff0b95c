package main

import (
	"clients/loops"
	"context"
	"net"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func balancer() redis.Cmdable {
	// guide: begin
	client := redis.NewClient(&redis.Options{
		Addr:        "balancer:6379",
		Password:    "a-long-password",
		DialTimeout: time.Second,
		ReadTimeout: 3 * time.Second,
		MaxRetries:  -1, // never send a command twice
	})
	// guide: end
	return client
}

func sentinel() redis.Cmdable {
	// guide: begin
	client := redis.NewFailoverClient(&redis.FailoverOptions{
		SentinelAddrs: []string{"db-1:26379", "db-2:26379", "db-3:26379"},
		MasterName:    "mymaster",
		Password:      "a-long-password",
		Dialer:        (&net.Dialer{Timeout: time.Second}).DialContext,
		DialerRetries: 1,
		ReadTimeout:   time.Second,
		MaxRetries:    -1,
	}).WithTimeout(3 * time.Second)
	// guide: end
	return client
}

func shards() redis.Cmdable {
	// guide: begin
	client := redis.NewClusterClient(&redis.ClusterOptions{
		Addrs:                      []string{"db-1:7000", "db-2:7000", "db-3:7000"},
		Password:                   "a-long-password",
		DialTimeout:                time.Second,
		DialerRetries:              1,
		ReadTimeout:                3 * time.Second,
		ClusterStateReloadInterval: time.Second,
	})
	client.AddHook(sendOnce{})
	// guide: end
	return client
}

// guide: begin
type sendOnce struct{}
type once struct{ redis.Cmder }

func (once) NoRetry() bool                                   { return true }
func (sendOnce) DialHook(next redis.DialHook) redis.DialHook { return next }
func (sendOnce) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error { return next(ctx, once{cmd}) }
}
func (sendOnce) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return func(ctx context.Context, cmds []redis.Cmder) error {
		wrapped := make([]redis.Cmder, len(cmds))
		for i, cmd := range cmds {
			wrapped[i] = once{cmd}
		}
		return next(ctx, wrapped)
	}
}

// guide: end

func main() {
	connect := map[string]func() redis.Cmdable{"balancer": balancer, "sentinel": sentinel, "shards": shards}
	client := connect[os.Getenv("TOPOLOGY")]()
	loops.Run(func(key, number string) error { return client.RPush(context.Background(), key, number).Err() })
}
