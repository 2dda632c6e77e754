// Command franz is the program with franz-go for the tests in `mod.rs`.
package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	client, err := kgo.NewClient(
		kgo.SeedBrokers(os.Getenv("PROXY")),
		kgo.DialTLSConfig(&tls.Config{}),
		kgo.SASL(plain.Auth{User: "shop", Pass: os.Getenv("TOKEN")}.AsMechanism()),
		// A proxy without a primary closes new connections, which franz-go would not retry.
		kgo.AlwaysRetryEOF(),
		kgo.DefaultProduceTopic("franz"),
		kgo.ConsumerGroup("franz"),
		kgo.ConsumeTopics("franz"),
	)
	must(err)
	ctx := context.Background()
	go func() {
		for number := 0; ; number++ {
			value := fmt.Sprint("franz-", number)
			client.Produce(ctx, kgo.KeyStringRecord(value, value), func(_ *kgo.Record, err error) {
				must(err)
				fmt.Println("sent", value)
			})
			time.Sleep(50 * time.Millisecond)
		}
	}()
	for {
		fetches := client.PollFetches(ctx)
		// The client continues after the errors that it reports here, such as a loss of records.
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println("got", string(record.Value)) })
	}
}
