// Writes through go-redis' ClusterClient until stdin is closed. See ../README.md for arguments and output.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	options := &redis.ClusterOptions{
		Addrs:    strings.Split(os.Args[1], ","),
		Username: os.Getenv("KV_USER"),
		Password: os.Args[3],
	}
	if file := os.Getenv("KV_CA_FILE"); file != "" {
		authorities := x509.NewCertPool()
		if text, err := os.ReadFile(file); err != nil || !authorities.AppendCertsFromPEM(text) {
			log.Fatalf("%s has no certificate: %v", file, err)
		}
		options.TLSConfig = &tls.Config{RootCAs: authorities}
	}
	if os.Getenv("KV_PATIENT") != "" {
		options.MaxRedirects = 30
		options.ClusterStateReloadInterval = 5 * time.Second
	}
	client := redis.NewClusterClient(options)
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(0)
	}()
	for number := 0; ; number++ {
		go func() {
			if err := client.Set(context.Background(), fmt.Sprintf("go_redis_cluster:%d", number), number, 0).Err(); err != nil {
				fmt.Printf("error %d %v\n", number, err)
			} else {
				fmt.Printf("ok %d\n", number)
			}
		}()
		time.Sleep(50 * time.Millisecond)
	}
}
