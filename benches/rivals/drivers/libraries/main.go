// Command driver produces and consumes with Quipu's library or with franz-go, and runs the worker
// of Quipu's library. See ../../libraries.rs.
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
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"quipu"
)

const topic = "libraries"

var (
	ctx = context.Background()

	kind         = os.Args[1]
	variants     = must(strconv.Atoi(os.Args[2]))
	valueBytes   = must(strconv.Atoi(os.Args[3]))
	hasHeader    = os.Args[4] == "1"
	isCompressed = os.Args[5] == "1"
	values       = must(os.ReadFile(os.Args[6]))
	servers      = os.Args[7]
)

type record struct{ key, value []byte }

type library interface {
	send(key, value []byte)
	flush()
	values(group string) iter.Seq[[]byte]
}

func main() {
	records := make([]record, variants)
	for number := range records {
		records[number] = record{[]byte(strconv.Itoa(number)), values[number*valueBytes:][:valueBytes]}
	}
	client := map[string]func() library{
		"quipu-go":       connectQuipu,
		"quipu-go-reuse": connectQuipu,
		"franz-go":       connectKafka,
	}[kind]()
	fmt.Println("ready")
	for {
		var command string
		var count int
		must(fmt.Scan(&command, &count))
		switch command {
		case "produce":
			fmt.Println(count, produce(client, records, count).Nanoseconds())
		case "work":
			fmt.Println(count, work(client.(quipuLibrary).client, count).Nanoseconds())
		default:
			fmt.Println(count, consume(client, count).Nanoseconds())
		}
	}
}

func produce(client library, records []record, count int) time.Duration {
	started := time.Now()
	for number := range count {
		next := records[number%len(records)]
		client.send(next.key, next.value)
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

// work handles the jobs of the queue "workers", and includes the time for stopping the worker.
func work(client *quipu.Client, count int) time.Duration {
	working, stop := context.WithCancel(ctx)
	defer stop()
	var handled atomic.Int64
	started := time.Now()
	config := quipu.WorkerConfig{Queue: "workers", Concurrency: 16}
	check(client.Work(working, config, func(context.Context, *quipu.Job) error {
		if handled.Add(1) == int64(count) {
			stop()
		}
		return nil
	}))
	return time.Since(started)
}

type quipuLibrary struct {
	client   *quipu.Client
	producer *quipu.Producer
	headers  quipu.Headers
}

func connectQuipu() library {
	client := must(quipu.Connect(ctx, servers))
	config := quipu.ProducerConfig{Topic: topic, Compress: isCompressed}
	library := quipuLibrary{client: client, producer: must(client.NewProducer(ctx, config))}
	if hasHeader {
		library.headers = quipu.Headers{{Name: "trace", Value: []byte("0123456789abcdef")}}
	}
	return library
}

func (q quipuLibrary) send(key, value []byte) {
	must(q.producer.Send(ctx, quipu.Record{Key: key, Value: value, Headers: q.headers}))
}

func (q quipuLibrary) flush() { check(q.producer.Flush(ctx)) }

func (q quipuLibrary) values(group string) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for record, err := range q.client.Consume(ctx, quipu.ConsumerConfig{
			Group: group, Topics: []string{topic}, ReuseRecords: kind == "quipu-go-reuse",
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
	headers  []kgo.RecordHeader
}

func connectKafka() library {
	seeds := kgo.SeedBrokers(strings.Split(servers, ",")...)
	codec := kgo.NoCompression()
	if isCompressed {
		codec = kgo.ZstdCompression()
	}
	producer := must(kgo.NewClient(seeds, kgo.ProducerBatchCompression(codec)))
	library := kafkaLibrary{seeds: seeds, producer: producer}
	if hasHeader {
		library.headers = []kgo.RecordHeader{{Key: "trace", Value: []byte("0123456789abcdef")}}
	}
	return library
}

func (k kafkaLibrary) send(key, value []byte) {
	k.producer.Produce(ctx, &kgo.Record{Topic: topic, Key: key, Value: value, Headers: k.headers},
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
