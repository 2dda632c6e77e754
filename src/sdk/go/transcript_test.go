package quipu

// The replayer of proto/transcripts. It uses the public API over gRPC in memory, in virtual time.

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	pb "quipu/v1"
)

var features = []string{"read_ahead", "manual", "callbacks", "revoke_at_stop", "transform"}

type transcript struct {
	About   string
	Needs   []string
	Options transcriptOptions
	Steps   []transcriptStep
}

type transcriptOptions struct {
	Commits             string
	MaxRecords          int `json:"max_records"`
	MaxWaitMs           int `json:"max_wait_ms"`
	Callbacks           bool
	ProcessingTimeoutMs int `json:"processing_timeout_ms"`
}

type transcriptStep struct {
	Do, Kind, Reason          string
	Code                      codes.Code
	Partition                 *int
	Records                   json.RawMessage
	Offsets                   map[uint32]uint64
	Offset                    int64
	Start                     *int64
	Next, From, To, Committed uint64
	Revoked                   []int
	Fails, Resumable          bool
	Ms                        int
	WithinMs                  int `json:"within_ms"`
	MaxRecords                int `json:"max_records"`
}

func (s transcriptStep) index() int { return *cmp.Or(s.Partition, new(0)) }

func decodeStrictly(encoded []byte, into any) error {
	decoder := json.NewDecoder(bytes.NewReader(encoded))
	decoder.DisallowUnknownFields()
	return decoder.Decode(into)
}

func ms(count int) time.Duration { return time.Duration(count) * time.Millisecond }

func TestTheTranscriptsHold(t *testing.T) {
	files, err := filepath.Glob("../../../proto/transcripts/*.json")
	if len(files) == 0 {
		t.Fatalf("found no transcripts: %v", err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".json"), func(t *testing.T) {
			encoded, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			synctest.Test(t, func(t *testing.T) { replay(t, encoded, nil) })
		})
	}
}

// replay plays a transcript. padding enlarges each record.
func replay(t *testing.T, encoded, padding []byte, options ...Option) {
	var script transcript
	if err := decodeStrictly(encoded, &script); err != nil {
		t.Fatal(err)
	}
	for _, feature := range script.Needs {
		if !slices.Contains(features, feature) {
			t.Fatalf("unknown feature %q", feature)
		}
	}
	node := &transcriptNode{t: t, padding: padding, partitions: map[uint32]*logged{}}
	server := grpc.NewServer()
	pb.RegisterLogServiceServer(server, node)
	pb.RegisterGroupServiceServer(server, node)
	pb.RegisterTransactionServiceServer(server, node)
	a := &application{t: t, node: node, options: script.Options, deliveries: make(chan *delivery, 1)}
	token := func(context.Context) (string, error) { return fmt.Sprint(a.token.Load()), nil }
	a.client = connectInMemory(t, server, append(options, WithTokenFunc(token))...)
	a.begin()
	for i, step := range script.Steps {
		synctest.Wait()
		if err := a.play(step); err != nil {
			t.Fatalf("step %d (%s): %v\n%s", i+1, step.Do, err, script.About)
		}
	}
	synctest.Wait()
	if len(a.deliveries) > 0 {
		t.Errorf("no step has claimed %v", <-a.deliveries)
	}
}

// delivery is what the loop of the application receives, or its end.
type delivery struct {
	// kind is "records", "end", or the kind of a notice.
	kind       string
	records    []Record
	partitions []TopicPartition
	gap        Gap
	tx         *Tx
	err        error
	// starts is the result of OnAssign.
	starts map[TopicPartition]int64
	// succeeds receives false if the application fails, and true if it finishes the delivery.
	succeeds chan bool
}

func (d *delivery) String() string {
	return fmt.Sprint(d.kind, " ", offsetsOf(d.records), d.partitions, d.gap.From, d.gap.To, d.err)
}

func offsetsOf(records []Record) map[int][]int64 {
	offsets := map[int][]int64{}
	for _, record := range records {
		offsets[record.Partition] = append(offsets[record.Partition], record.Offset)
	}
	return offsets
}

var errHandlerFailed = errors.New("the handler has failed")

// application is the application that proto/transcripts/README.md describes.
type application struct {
	t          *testing.T
	node       *transcriptNode
	client     *Client
	options    transcriptOptions
	token      atomic.Int32
	stop       context.CancelFunc
	deliveries chan *delivery
	// held is the claimed delivery, and finishedTx is the Tx of the last finished one.
	held       *delivery
	finishedTx *Tx
	// received has the records of the current loop.
	received []Record
}

// begin starts a loop.
func (a *application) begin() {
	ctx, stop := context.WithCancel(a.t.Context())
	a.stop, a.received = stop, nil
	go func() {
		end := &delivery{kind: "end", err: a.loop(ctx)}
		select {
		case a.deliveries <- end:
		case <-a.t.Context().Done():
		}
	}()
}

func (a *application) loop(ctx context.Context) error {
	config := ConsumerConfig{
		Group:             "billing",
		Topics:            []string{"orders"},
		ManualCommit:      a.options.Commits == "manual",
		MaxRecords:        a.options.MaxRecords,
		MaxWait:           ms(a.options.MaxWaitMs),
		ProcessingTimeout: ms(cmp.Or(a.options.ProcessingTimeoutMs, 60000)),
		OnGap:             func(gap Gap) { a.hold(&delivery{kind: "gap", gap: gap}) },
	}
	if a.options.Callbacks {
		config.OnAssign = func(partitions []TopicPartition) (map[TopicPartition]int64, error) {
			notice := &delivery{kind: "assigned", partitions: partitions}
			if !a.hold(notice) {
				return nil, errHandlerFailed
			}
			return notice.starts, nil
		}
		config.OnRevoke = func(p []TopicPartition) { a.hold(&delivery{kind: "revoked", partitions: p}) }
		config.OnLost = func(p []TopicPartition) { a.hold(&delivery{kind: "lost", partitions: p}) }
	}
	switch {
	case a.options.Commits == "transaction":
		return a.client.Transform(ctx, config, func(_ context.Context, record Record, tx *Tx) error {
			tx.Send("results", Record{Value: fmt.Appendf(nil, "%d:%d", record.Partition, record.Offset)})
			if !a.hold(&delivery{kind: "records", records: []Record{record}, tx: tx}) {
				return errHandlerFailed
			}
			return nil
		})
	case config.MaxRecords > 0:
		for records, err := range a.client.ConsumeBatches(ctx, config) {
			if err != nil || !a.hold(&delivery{kind: "records", records: records}) {
				return cmp.Or(err, errHandlerFailed)
			}
		}
	default:
		for record, err := range a.client.Consume(ctx, config) {
			if err != nil || !a.hold(&delivery{kind: "records", records: []Record{*record}}) {
				return cmp.Or(err, errHandlerFailed)
			}
		}
	}
	return nil
}

// hold blocks the loop until a step finishes the delivery, or fails it.
func (a *application) hold(d *delivery) bool {
	d.succeeds = make(chan bool)
	select {
	case a.deliveries <- d:
	case <-a.t.Context().Done():
	}
	select {
	case succeeds := <-d.succeeds:
		return succeeds
	case <-a.t.Context().Done():
		return false
	}
}

// ask finishes the claimed delivery, and claims the next one. That has the kind "nothing" if the
// deadline comes first.
func (a *application) ask(deadline <-chan time.Time) *delivery {
	if d := a.held; d != nil {
		if a.options.Commits != "manual" {
			for _, record := range d.records {
				a.node.markProcessed(record.Partition, uint64(record.Offset), uint64(record.Offset)+1)
			}
		}
		a.node.markProcessed(d.gap.Partition, uint64(d.gap.From), uint64(d.gap.To))
		a.held, a.finishedTx = nil, d.tx
		d.succeeds <- true
	}
	select {
	case d := <-a.deliveries:
		if d.kind != "end" {
			a.held, a.received = d, append(a.received, d.records...)
		}
		return d
	case <-deadline:
		return &delivery{kind: "nothing"}
	}
}

func expect(d *delivery, isExpected bool) error {
	if !isExpected {
		return fmt.Errorf("the application has received %v", d)
	}
	return nil
}

func (a *application) play(step transcriptStep) error {
	deadline := time.After(ms(cmp.Or(step.WithinMs, 40000)))
	switch step.Do {
	case "take":
		return a.take(step, deadline)
	case "notice":
		d := a.ask(deadline)
		name := TopicPartition{"orders", step.index()}
		if step.Start != nil {
			d.starts = map[TopicPartition]int64{name: *step.Start}
			a.node.markProcessed(step.index(), 0, uint64(*step.Start))
		}
		if step.Kind == "gap" {
			return expect(d, d.gap.Partition == step.index() &&
				d.gap.From == int64(step.From) && d.gap.To == int64(step.To))
		}
		return expect(d, d.kind == step.Kind && slices.Equal(d.partitions, []TopicPartition{name}))
	case "error":
		d := a.ask(deadline)
		return expect(d, reasonOf(d.err) == step.Reason)
	case "idle":
		d := a.ask(time.After(ms(step.Ms)))
		return expect(d, d.kind == "nothing")
	case "commit":
		return a.commit(step)
	case "stop":
		a.stop()
		var revoked []int
		d := a.ask(deadline)
		for ; d.kind == "revoked"; d = a.ask(deadline) {
			for _, name := range d.partitions {
				revoked = append(revoked, name.Partition)
			}
		}
		if slices.Sort(revoked); !slices.Equal(revoked, step.Revoked) {
			return fmt.Errorf("the partitions %v are revoked, expected %v", revoked, step.Revoked)
		}
		return expect(d, d.kind == "end" && d.err == nil)
	case "fail", "retry":
		a.held.succeeds <- false
		a.held = nil
		d := a.ask(deadline)
		if step.Do == "retry" {
			a.options.MaxRecords = cmp.Or(step.MaxRecords, a.options.MaxRecords)
			a.begin()
		}
		return expect(d, errors.Is(d.err, errHandlerFailed))
	case "renew_token":
		a.token.Add(1)
	case "send_late":
		return a.sendLate()
	case "wait":
		time.Sleep(ms(step.Ms))
	default:
		return a.node.play(step)
	}
	return nil
}

func (a *application) take(step transcriptStep, deadline <-chan time.Time) error {
	var expected map[int][]int64
	if err := decodeStrictly(step.Records, &expected); err != nil {
		return err
	}
	count := 0
	for _, offsets := range expected {
		count += len(offsets)
	}
	var taken []Record
	for len(taken) == 0 || len(taken) < count && a.options.MaxRecords == 0 {
		d := a.ask(deadline)
		if d.kind != "records" {
			return fmt.Errorf("after %v, the application has received %v", offsetsOf(taken), d)
		}
		taken = append(taken, d.records...)
	}
	for _, record := range taken {
		if string(record.Value) != strconv.FormatInt(record.Offset, 10) {
			return fmt.Errorf("offset %d has the value %q", record.Offset, record.Value)
		}
	}
	if found := offsetsOf(taken); !reflect.DeepEqual(found, expected) {
		return fmt.Errorf("the application has received %v, expected %v", found, expected)
	}
	return nil
}

func (a *application) commit(step transcriptStep) error {
	records := a.received
	if step.Partition != nil {
		for _, record := range a.received {
			if record.Partition == step.index() && record.Offset == step.Offset {
				records = []Record{record}
			}
		}
	}
	for _, record := range a.received {
		if step.Partition == nil || record.Partition == step.index() && record.Offset <= step.Offset {
			a.node.markProcessed(record.Partition, uint64(record.Offset), uint64(record.Offset)+1)
		}
	}
	err := a.client.Commit(records...)
	if step.Fails && !errors.Is(err, ErrConflict) {
		return fmt.Errorf("the commit has returned %v, expected ErrConflict", err)
	}
	if step.Fails {
		return nil
	}
	return err
}

func (a *application) sendLate() (err error) {
	defer func() {
		if cause := recover(); !strings.Contains(fmt.Sprint(cause), "has ended") {
			err = fmt.Errorf("the late result has caused %v, expected a panic", cause)
		}
	}()
	a.finishedTx.Send("results", Record{Value: []byte("late")})
	return nil
}
