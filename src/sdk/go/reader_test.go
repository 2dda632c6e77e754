package quipu_test

import (
	"context"
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"time"

	"quipu"
)

func keyed(key, value string) quipu.Record {
	return quipu.Record{Key: []byte(key), Value: []byte(value)}
}

func TestTheLatestRecordOfAKeyHasThePositionForAnAppend(t *testing.T) {
	f := setUp(t)
	topic, cup := f.newTopic(3, nil), keyed("alice", "cup")
	latest, position, err := f.client.Latest(f.ctx, topic, cup.Key, quipu.InKeyPartition())
	f.must(err)
	f.equal(latest, (*quipu.Record)(nil))
	condition := quipu.UnchangedSince(position)
	f.must(errorOf(f.client.Append(f.ctx, topic, []quipu.Record{cup}, condition)))
	latest, _, err = f.client.Latest(f.ctx, topic, cup.Key)
	f.must(err)
	config := quipu.ReaderConfig{Topic: topic, Key: cup.Key, InKeyPartition: true}
	history := f.client.Replay(f.ctx, config)
	replayed, err := first(history.Records())
	f.must(err)
	f.equal(latest, replayed)
	f.equal(history.Position().Offsets(), map[int]int64{0: 1})
}

func TestATimeCanNameItsClockAndAPlainOneWarns(t *testing.T) {
	f := setUp(t)
	var log strings.Builder
	logger := slog.New(slog.NewTextHandler(&log, nil))
	client, err := quipu.Connect(f.ctx, "", quipu.WithLogger(logger))
	f.must(err)
	reading := &fixture{T: t, ctx: f.ctx, client: client}
	ago := func(hours int) time.Time { return time.Now().Add(-time.Duration(hours) * time.Hour) }
	for _, hours := range []int{9, 5, 1} {
		record := quipu.Record{Value: []byte(strconv.Itoa(hours)), EventTime: ago(hours)}
		f.must(errorOf(f.client.Send(f.ctx, f.topic, record)))
	}
	start, end := quipu.AtEventTime(ago(6)), quipu.AtEventTime(ago(2))
	config := quipu.ReaderConfig{Topic: f.topic, Start: start, End: end}
	f.equal(reading.replay(config), []string{"5"})
	for _, start := range []quipu.Place{quipu.AtAppendTime(ago(6)), quipu.AtTime(ago(6))} {
		config := quipu.ReaderConfig{Topic: f.topic, Start: start}
		f.equal(reading.replay(config), []string{"9", "5", "1"})
	}
	f.must(client.Close(context.Background()))
	f.equal(strings.Count(log.String(), "name the clock"), 1)
}

func TestBatchesOfAKeyCatchUpAfterRecordsOfOtherKeys(t *testing.T) {
	f := setUp(t)
	topic := f.newTopic(3, nil)
	for _, key := range []string{"alice", "erin", "noah"} {
		f.must(errorOf(f.client.Send(f.ctx, topic, keyed(key, key))))
	}
	reader := f.client.Replay(f.ctx, quipu.ReaderConfig{Topic: topic, Key: []byte("alice")})
	count, last := 0, &quipu.Batch{}
	for batch, err := range reader.Batches() {
		f.must(err)
		f.equal(last.IsCaughtUp, false)
		count, last = count+len(batch.Records), batch
	}
	f.equal([]any{count, last.IsCaughtUp, last.Position}, []any{1, true, reader.Position()})
}

func TestBatchesOfAFollowerSayWhenItHasCaughtUp(t *testing.T) {
	f := setUp(t)
	reader := f.client.Follow(f.ctx, quipu.ReaderConfig{Topic: f.topic})
	for batch, err := range reader.Batches() {
		f.must(err)
		f.equal(batch.IsCaughtUp, true)
		if len(batch.Records) > 0 {
			f.equal(batch.Position.Offsets(), map[int]int64{0: 1})
			break
		}
		f.fill(1)
	}
	// These records need several messages, and the second loop needs a new stream.
	for range 4 {
		f.must(errorOf(f.client.Send(f.ctx, f.topic, text(strings.Repeat("x", 900_000)))))
	}
	count := 0
	for batch, err := range reader.Batches() {
		f.must(err)
		count += len(batch.Records)
		f.equal(batch.IsCaughtUp, count == 4)
		if batch.IsCaughtUp {
			break
		}
	}
	f.equal(count, 4)
}
