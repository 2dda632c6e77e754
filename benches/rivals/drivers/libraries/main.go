// Command driver produces and consumes with Quipu's library or with franz-go. See
// ../../libraries.rs.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"iter"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"quipu"
)

const topic = "libraries"

var ctx = context.Background()

type library interface {
	send(key, value []byte)
	flush()
	values(group string) iter.Seq[[]byte]
}

func main() {
	kind, servers := os.Args[1], os.Args[3]
	value := make([]byte, must(strconv.Atoi(os.Args[2])))
	rand.Read(value)
	client := map[string]func(string) library{
		"quipu": connectQuipu,
		"kafka": connectKafka,
	}[kind](servers)
	fmt.Println("ready")
	for {
		var command string
		var count int
		must(fmt.Scan(&command, &count))
		if command == "produce" {
			fmt.Println(count, produce(client, value, count).Nanoseconds())
		} else {
			fmt.Println(count, consume(client, count).Nanoseconds())
		}
	}
}

func produce(client library, value []byte, count int) time.Duration {
	started := time.Now()
	for number := range count {
		client.send([]byte(strconv.Itoa(number%1000)), value)
	}
	client.flush()
	return time.Since(started)
}

func consume(client library, count int) time.Duration {
	var started time.Time
	for range client.values(rand.Text()) {
		if started.IsZero() {
			started = time.Now()
		} else if count--; count == 0 {
			return time.Since(started)
		}
	}
	panic("the consumer has ended")
}

type quipuLibrary struct {
	client   *quipu.Client
	producer *quipu.Producer
}

func connectQuipu(servers string) library {
	client := must(quipu.Connect(ctx, servers))
	return quipuLibrary{client, must(client.NewProducer(ctx, quipu.ProducerConfig{Topic: topic}))}
}

func (q quipuLibrary) send(key, value []byte) {
	must(q.producer.Send(ctx, quipu.Record{Key: key, Value: value}))
}

func (q quipuLibrary) flush() { check(q.producer.Flush(ctx)) }

func (q quipuLibrary) values(group string) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for record, err := range q.client.Consume(ctx, quipu.ConsumerConfig{
			Group: group, Topics: []string{topic},
		}) {
			if check(err); !yield(record.Value) {
				return
			}
		}
	}
}

type kafkaLibrary struct {
	seeds    kgo.Opt
	producer *kgo.Client
}

func connectKafka(servers string) library {
	seeds := kgo.SeedBrokers(strings.Split(servers, ",")...)
	// By default, only franz-go would compress the batches, in which all values are equal.
	return kafkaLibrary{
		seeds,
		must(kgo.NewClient(seeds, kgo.ProducerBatchCompression(kgo.NoCompression()))),
	}
}

func (k kafkaLibrary) send(key, value []byte) {
	k.producer.Produce(ctx, &kgo.Record{Topic: topic, Key: key, Value: value},
		func(_ *kgo.Record, err error) { check(err) })
}

func (k kafkaLibrary) flush() { check(k.producer.Flush(ctx)) }

func (k kafkaLibrary) values(group string) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		consumer := must(kgo.NewClient(k.seeds, kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic)))
		defer consumer.Close()
		for {
			fetches := consumer.PollFetches(ctx)
			check(fetches.Err())
			for record := range fetches.RecordsAll() {
				if !yield(record.Value) {
					return
				}
			}
		}
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
