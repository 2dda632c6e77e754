// Command segmentio is the program with kafka-go for the tests in `mod.rs`.
package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/segmentio/kafka-go"
	"github.com/segmentio/kafka-go/sasl/plain"
)

func main() {
	login := plain.Mechanism{Username: "shop", Password: os.Getenv("TOKEN")}
	ctx := context.Background()
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers: []string{os.Getenv("PROXY")},
		Dialer:  &kafka.Dialer{Timeout: 10 * time.Second, TLS: &tls.Config{}, SASLMechanism: login},
		GroupID: "segmentio",
		Topic:   "segmentio",
	})
	go func() {
		for {
			message, err := reader.FetchMessage(ctx)
			if err == nil {
				fmt.Println("got", string(message.Value))
				err = reader.CommitMessages(ctx, message)
			}
			if err != nil {
				log.Print(err)
			}
		}
	}()
	writer := &kafka.Writer{
		Addr:      kafka.TCP(os.Getenv("PROXY")),
		Transport: &kafka.Transport{TLS: &tls.Config{}, SASL: login},
		Topic:     "segmentio",
		// By default, a writer waits a second for more records, and not for an acknowledgement.
		BatchSize:    1,
		RequiredAcks: kafka.RequireAll,
	}
	for number := 0; ; number++ {
		value := fmt.Sprint("segmentio-", number)
		if err := writer.WriteMessages(ctx, kafka.Message{Value: []byte(value)}); err != nil {
			log.Print(err)
		} else {
			fmt.Println("sent", value)
		}
		time.Sleep(50 * time.Millisecond)
	}
}
