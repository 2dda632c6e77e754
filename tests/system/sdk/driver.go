// Command driver is the program of the conformance test for the Go library.
// See conformance/mod.rs.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"iter"
	"log"
	"net"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"quipu"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	client, err := quipu.Connect(ctx, os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	if err := errors.Join(run(ctx, client, os.Args[2], os.Args[3:]), client.Close(ctx)); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, client *quipu.Client, task string, args []string) error {
	orders := []string{"orders"}
	switch task {
	case "produce":
		return produce(ctx, client)
	case "consume":
		work, err := time.ParseDuration(args[2] + "s")
		if err != nil {
			return err
		}
		orders = append(orders, args[3:]...)
		return show(args[1], work,
			client.Consume(ctx, quipu.ConsumerConfig{Group: args[0], Topics: orders}))
	case "sink":
		config := quipu.ConsumerConfig{Group: args[0], Topics: orders}
		config.MaxRecords, config.MaxWait = 6_000, 3*time.Second
		for batch, err := range client.ConsumeBatches(ctx, config) {
			if err != nil {
				return err
			}
			time.Sleep(time.Second)
			printAll(fmt.Sprint(len(batch)), batch...)
		}
		return nil
	case "collect":
		return collect(ctx, client, quipu.ConsumerConfig{Group: args[0], Topics: orders}, args[1])
	case "follow":
		return show("follower", 0,
			client.Follow(ctx, quipu.ReaderConfig{Topic: "orders", Start: quipu.Earliest()}).Records())
	case "transform":
		config := quipu.ConsumerConfig{Group: args[0], Topics: orders}
		return client.Transform(ctx, config, func(
			_ context.Context, record quipu.Record, tx *quipu.Tx,
		) error {
			tx.Send(args[1], quipu.Record{Value: record.Value})
			return nil
		})
	case "store":
		return store(ctx, client, quipu.ConsumerConfig{Group: args[0], Topics: orders}, args[1])
	case "count":
		if err := count(ctx, client, args[0]); ctx.Err() == nil {
			return err
		}
		return nil
	case "copy":
		return copyTwice(ctx, client, args[0], args[1])
	default:
		config := quipu.WorkerConfig{Queue: args[0], Concurrency: 8, Lease: 5 * time.Second}
		return client.Work(ctx, config, func(ctx context.Context, job *quipu.Job) error {
			return client.Transact(ctx, func(tx *quipu.Tx) error {
				tx.Send(args[1], quipu.Record{Value: job.Value})
				tx.Ack(job)
				return nil
			})
		})
	}
}

func produce(ctx context.Context, client *quipu.Client) error {
	producer, err := client.NewProducer(ctx, quipu.ProducerConfig{Topic: "orders", Compress: true})
	if err != nil {
		return err
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		key, value, _ := strings.Cut(lines.Text(), ":")
		record := quipu.Record{Key: []byte(key), Value: []byte(value)}
		if _, err := producer.Send(ctx, record); err != nil {
			return err
		}
	}
	return producer.Close(ctx)
}

func collect(
	ctx context.Context, client *quipu.Client, config quipu.ConsumerConfig, name string,
) error {
	var pending []quipu.Record
	flush := func([]quipu.TopicPartition) {
		printAll(name, pending...)
		if err := client.Commit(pending...); err != nil {
			log.Fatal(err)
		}
		pending = nil
	}
	config.ManualCommit, config.OnRevoke = true, flush
	for record, err := range client.Consume(ctx, config) {
		if err != nil {
			return err
		}
		time.Sleep(10 * time.Millisecond)
		if pending = append(pending, *record); len(pending) == 100 {
			flush(nil)
		}
	}
	return nil
}

func store(
	ctx context.Context, client *quipu.Client, config quipu.ConsumerConfig, path string,
) error {
	database, err := net.Dial("unix", path)
	if err != nil {
		return err
	}
	answers := bufio.NewReader(database)
	ask := func(words ...any) (answer int64) {
		fmt.Fprintln(database, words...)
		if _, err := fmt.Fscanln(answers, &answer); err != nil {
			log.Fatal(err)
		}
		return answer
	}
	isOwned := map[int]bool{}
	setOwned := func(partitions []quipu.TopicPartition, owns bool) {
		for _, it := range partitions {
			if isOwned[it.Partition] == owns {
				log.Fatal("the callbacks are inconsistent for ", it)
			}
			isOwned[it.Partition] = owns
		}
	}
	config.OnAssign = func(partitions []quipu.TopicPartition) (map[quipu.TopicPartition]int64, error) {
		setOwned(partitions, true)
		offsets := map[quipu.TopicPartition]int64{}
		for _, it := range partitions {
			offsets[it] = ask("offset", it.Partition)
		}
		return offsets, nil
	}
	config.OnRevoke = func(partitions []quipu.TopicPartition) { setOwned(partitions, false) }
	config.OnLost, config.ReuseRecords = config.OnRevoke, true
	for record, err := range client.Consume(ctx, config) {
		if err != nil || !isOwned[record.Partition] {
			return errors.Join(err, errors.New("no record of an assigned partition"))
		}
		ask("store", record.Partition, record.Offset, string(record.Value))
	}
	return nil
}

func count(ctx context.Context, client *quipu.Client, topic string) error {
	key := []byte("counter")
	number := func(n int) quipu.Record {
		return quipu.Record{Key: key, Value: []byte(strconv.Itoa(n))}
	}
	for count, position := 0, quipu.Position(""); ; time.Sleep(50 * time.Millisecond) {
		config := quipu.ReaderConfig{Topic: topic, Key: key, Start: quipu.AtPosition(position)}
		history := client.Replay(ctx, config)
		for _, err := range history.Records() {
			if err != nil {
				return err
			}
			count++
		}
		position = history.Position()
		condition := quipu.UnchangedSince(position)
		if count == 0 {
			condition = quipu.IfAbsent()
		}
		_, err := client.Append(ctx, topic, []quipu.Record{number(count), number(count + 1)}, condition)
		if err != nil && !errors.Is(err, quipu.ErrConditionFailed) {
			return err
		}
	}
}

func copyTwice(ctx context.Context, client *quipu.Client, source, topic string) error {
	for range 2 {
		for record, err := range client.Replay(ctx, quipu.ReaderConfig{Topic: source}).Records() {
			if err == nil {
				_, err = client.Send(ctx, topic, *record, quipu.WithMessageID(fmt.Sprint(record.Offset)))
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

func printAll(name string, records ...quipu.Record) {
	for _, record := range records {
		fmt.Printf("%s %d %d %s\n", name, record.Partition, record.Offset, record.Value)
	}
}

func show(name string, work time.Duration, records iter.Seq2[*quipu.Record, error]) error {
	for record, err := range records {
		if err != nil {
			return err
		}
		time.Sleep(work)
		printAll(name, *record)
	}
	return nil
}
