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
	"os"
	"os/signal"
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
	if err := errors.Join(run(ctx, client, os.Args[2], os.Args[3:]), client.Close()); err != nil {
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
			client.Follow(ctx, quipu.ReaderConfig{Topic: "orders", Start: quipu.Earliest()}))
	case "transform":
		config := quipu.ConsumerConfig{Group: args[0], Topics: orders}
		return client.Transform(ctx, config, func(
			_ context.Context, record quipu.Record, tx *quipu.Tx,
		) error {
			tx.Send(args[1], quipu.Record{Value: record.Value})
			return nil
		})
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
	return producer.Close()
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
