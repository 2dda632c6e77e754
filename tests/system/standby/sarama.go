// Command sarama is the program with sarama for the tests in `mod.rs`.
package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/IBM/sarama"
)

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Println("got", string(message.Value))
		session.MarkMessage(message, "")
	}
	return nil
}

func main() {
	servers := []string{os.Getenv("PROXY")}
	config := sarama.NewConfig()
	config.Net.TLS.Enable = true
	config.Net.TLS.Config = &tls.Config{}
	config.Net.SASL.Enable = true
	config.Net.SASL.User = "shop"
	config.Net.SASL.Password = os.Getenv("TOKEN")
	config.Producer.Return.Successes = true
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	producer, err := sarama.NewSyncProducer(servers, config)
	if err != nil {
		log.Fatal(err)
	}
	group, err := sarama.NewConsumerGroup(servers, "sarama", config)
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		for {
			log.Print(group.Consume(context.Background(), []string{"sarama"}, printer{}))
			time.Sleep(200 * time.Millisecond)
		}
	}()
	for number := 0; ; number++ {
		value := sarama.StringEncoder(fmt.Sprint("sarama-", number))
		message := &sarama.ProducerMessage{Topic: "sarama", Key: value, Value: value}
		if _, _, err := producer.SendMessage(message); err != nil {
			log.Print(err)
		} else {
			fmt.Println("sent", value)
		}
		time.Sleep(50 * time.Millisecond)
	}
}
