// The driver does one operation of the wide benchmark with the Go library. See drivers.py.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"quipu"
)

type trial struct {
	client       *quipu.Client
	name, output string
	records      []quipu.Record
	concurrency  int
	handled      atomic.Int64
	stop         context.CancelFunc
}

var operations = map[string]func(*trial, context.Context) error{
	"produce":              (*trial).produce,
	"replay":               (*trial).replayAll,
	"replay_by_event_time": (*trial).replayByEventTime,
	"history":              (*trial).history,
	"latest":               (*trial).latest,
	"search_key":           (*trial).searchKey,
	"consume":              (*trial).consume,
	"transform":            (*trial).transform,
	"work":                 (*trial).work,
	"work_atomically":      (*trial).workAtomically,
	"append":               (*trial).append,
	"request":              (*trial).request,
}

func main() {
	err := run(os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5], os.Args[6])
	if err != nil {
		fmt.Printf("%q\n", err)
	}
	fmt.Scanln()
}

func run(operation, address, name, output, file, concurrency string) (err error) {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	t := &trial{name: name, output: output, stop: stop}
	if t.concurrency, err = strconv.Atoi(concurrency); err != nil {
		return err
	}
	input, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	for line := range bytes.Lines(input) {
		key, value, _ := bytes.Cut(line[:len(line)-1], []byte(":"))
		t.records = append(t.records, quipu.Record{Key: key, Value: value})
	}
	if t.client, err = quipu.Connect(ctx, address); err != nil {
		return err
	}
	fmt.Println("ready")
	fmt.Scanln()
	if err := operations[operation](t, ctx); err != nil {
		return err
	}
	fmt.Println(t.handled.Load())
	return nil
}

// count counts a record, and ends the consumer or worker at the last one.
func (t *trial) count() {
	if t.handled.Add(1) == int64(len(t.records)) {
		t.stop()
	}
}

func (t *trial) produce(ctx context.Context) error {
	producer, err := t.client.NewProducer(ctx, quipu.ProducerConfig{Topic: t.name})
	if err != nil {
		return err
	}
	for _, record := range t.records {
		if _, err := producer.Send(ctx, record); err != nil {
			return err
		}
		t.handled.Add(1)
	}
	return producer.Close(ctx)
}

func (t *trial) replay(ctx context.Context, key []byte, start quipu.Place) error {
	reader := t.client.Replay(ctx, quipu.ReaderConfig{Topic: t.name, Key: key, Start: start})
	for _, err := range reader.Records() {
		if err != nil {
			return err
		}
		t.handled.Add(1)
	}
	return nil
}

func (t *trial) replayAll(ctx context.Context) error { return t.replay(ctx, nil, quipu.Earliest()) }

func (t *trial) replayByEventTime(ctx context.Context) error {
	return t.replay(ctx, nil, quipu.AtEventTime(time.UnixMilli(1e12)))
}

func (t *trial) searchKey(ctx context.Context) error {
	return t.replay(ctx, t.records[0].Key, quipu.Earliest())
}

func (t *trial) history(ctx context.Context) error {
	for _, record := range t.records {
		if err := t.replay(ctx, record.Key, quipu.Earliest()); err != nil {
			return err
		}
	}
	return nil
}

func (t *trial) latest(ctx context.Context) error {
	for _, record := range t.records {
		found, _, err := t.client.Latest(ctx, t.name, record.Key)
		if err != nil {
			return err
		}
		if found != nil {
			t.handled.Add(1)
		}
	}
	return nil
}

func (t *trial) group() quipu.ConsumerConfig {
	return quipu.ConsumerConfig{Group: t.name, Topics: []string{t.name}}
}

func (t *trial) consume(ctx context.Context) error {
	for _, err := range t.client.Consume(ctx, t.group()) {
		if err != nil {
			return err
		}
		t.count()
	}
	return nil
}

func (t *trial) transform(ctx context.Context) error {
	forward := func(_ context.Context, record quipu.Record, tx *quipu.Tx) error {
		tx.Send(t.output, record)
		t.count()
		return nil
	}
	return t.client.Transform(ctx, t.group(), forward)
}

func (t *trial) worker() quipu.WorkerConfig {
	return quipu.WorkerConfig{Queue: t.name, Concurrency: t.concurrency}
}

func (t *trial) work(ctx context.Context) error {
	return t.client.Work(ctx, t.worker(), func(context.Context, *quipu.Job) error {
		t.count()
		return nil
	})
}

func (t *trial) workAtomically(ctx context.Context) error {
	return t.client.Work(ctx, t.worker(), func(ctx context.Context, job *quipu.Job) error {
		defer t.count()
		return t.client.Transact(ctx, func(tx *quipu.Tx) error {
			tx.Ack(job)
			tx.Send(t.output, job.Record)
			return nil
		})
	})
}

func (t *trial) append(ctx context.Context) error {
	for offset, record := range t.records {
		condition := quipu.UnchangedSince(quipu.Position(fmt.Sprintf("0:%d", offset)))
		if _, err := t.client.Append(ctx, t.name, []quipu.Record{record}, condition); err != nil {
			return err
		}
		t.count()
	}
	return nil
}

func (t *trial) request(ctx context.Context) error {
	echo := func(ctx context.Context, job *quipu.Job) error {
		return t.client.Reply(ctx, job.Record, quipu.Record{Value: job.Value})
	}
	served := make(chan error)
	go func() { served <- t.client.Work(ctx, quipu.WorkerConfig{Queue: t.name}, echo) }()
	for _, record := range t.records {
		reply, err := t.client.Request(ctx, t.name, t.output, quipu.Record{Value: record.Value})
		if err != nil {
			return err
		}
		if !bytes.Equal(reply.Value, record.Value) {
			return errors.New("the reply differs from its request")
		}
		t.count()
	}
	return <-served
}
