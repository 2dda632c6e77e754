// Command franz stores and reads records through franz-go, like the programs beside this one. See
// `real_clients.rs`.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// login adds the options with which a client logs in.
func login(options ...kgo.Opt) []kgo.Opt {
	ca, err := os.ReadFile(os.Getenv("CA"))
	must(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	user := plain.Auth{User: os.Getenv("USER_NAME"), Pass: os.Getenv("TOKEN")}
	return append(options,
		// Otherwise, a producer waits up to five seconds before it asks for the new leader.
		kgo.MetadataMinAge(100*time.Millisecond),
		kgo.SeedBrokers(strings.Split(os.Getenv("SERVERS"), ",")...),
		kgo.DialTLSConfig(&tls.Config{RootCAs: roots}),
		kgo.SASL(user.AsMechanism()))
}

func connect(options ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(login(options...)...)
	must(err)
	return client
}

func produce(topic string) {
	codecs := []kgo.CompressionCodec{
		kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(),
		kgo.Lz4Compression(), kgo.ZstdCompression(),
	}
	names := []string{"none", "gzip", "snappy", "lz4", "zstd"}
	var longest time.Duration
	for i, codec := range codecs {
		client := connect(kgo.ProducerBatchCompression(codec))
		for first := 0; first < 200; first += 10 {
			started := time.Now()
			var records []*kgo.Record
			for n := first; n < first+10; n++ {
				value := fmt.Sprintf("%s %d", names[i], n)
				records = append(records, &kgo.Record{
					Topic: topic, Key: []byte(strconv.Itoa(n)), Value: []byte(value),
				})
			}
			must(client.ProduceSync(context.Background(), records...).FirstErr())
			if first > 0 {
				longest = max(longest, time.Since(started))
			}
		}
		client.Close()
	}
	fmt.Println("longest pause:", longest.Milliseconds(), "ms")
}

func consume(group, reset string, count int, topics []string) {
	offsets := map[string]kgo.Offset{
		"earliest": kgo.NewOffset().AtStart(),
		"latest":   kgo.NewOffset().AtEnd(),
		"none":     kgo.NoResetOffset(),
	}
	options := []kgo.Opt{
		kgo.ConsumerGroup(group),
		kgo.InstanceID("reader"),
		kgo.ConsumeTopics(topics...),
		kgo.ConsumeResetOffset(offsets[reset]),
	}
	if os.Getenv("PROTOCOL") == "consumer" {
		options = append(options, kgo.ServerSideBalancer())
	}
	client := connect(options...)
	found := map[string]bool{}
	for len(found) < count {
		fetches := client.PollFetches(context.Background())
		fetches.EachRecord(func(record *kgo.Record) {
			found[record.Topic+" "+string(record.Value)] = true
		})
		fetches.EachError(func(_ string, _ int32, err error) {
			if errors.Is(err, kerr.OffsetOutOfRange) {
				found["out of range"] = true
			}
		})
	}
	must(client.CommitUncommittedOffsets(context.Background()))
	client.Close()
	for value := range found {
		fmt.Println(value)
	}
}

// transform copies the records of a topic in transactions, each to the same partition of another
// topic. It returns the first error: the client cannot continue after some failures of a node.
func transform(source, target string) error {
	session, err := kgo.NewGroupTransactSession(login(
		kgo.TransactionalID("transform"),
		kgo.ConsumerGroup("transform"),
		kgo.InstanceID("transform"),
		kgo.ConsumeTopics(source),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.RequireStableFetchOffsets(),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
	)...)
	must(err)
	defer session.Close()
	for {
		fetches := session.PollRecords(context.Background(), 20)
		var records []*kgo.Record
		fetches.EachRecord(func(record *kgo.Record) {
			records = append(records, &kgo.Record{
				Topic: target, Partition: record.Partition, Value: record.Value,
			})
		})
		if len(records) == 0 {
			continue
		}
		if err := session.Begin(); err != nil {
			return err
		}
		err := session.ProduceSync(context.Background(), records...).FirstErr()
		if _, err = session.End(context.Background(), kgo.TransactionEndTry(err == nil)); err != nil {
			return err
		}
	}
}

func main() {
	switch os.Args[1] {
	case "produce":
		produce(os.Args[2])
		return
	case "transform":
		for {
			fmt.Fprintln(os.Stderr, transform(os.Args[2], os.Args[3]))
		}
	}
	count, err := strconv.Atoi(os.Args[4])
	must(err)
	consume(os.Args[2], os.Args[3], count, os.Args[5:])
}
