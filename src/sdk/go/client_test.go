package quipu_test

// These tests need the cluster in QUIPU_SERVER. `bash tests/run system sdk::` starts one.

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"net"
	"os"
	"reflect"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"quipu"
	"quipu/quiputest"
	pb "quipu/v1"
)

func TestMain(m *testing.M) {
	slog.SetDefault(slog.New(slog.DiscardHandler))
	code := m.Run()
	// Each test closes its clients.
	for attempt := 0; code == 0; attempt++ {
		stacks := make([]byte, 1<<20)
		text := string(stacks[:runtime.Stack(stacks, true)])
		if !strings.Contains(text, "quipu.(") && !strings.Contains(text, "grpc") {
			break
		}
		if attempt == 100 {
			fmt.Printf("goroutines are left after Close:\n%s", text)
			code = 1
		}
		time.Sleep(50 * time.Millisecond)
	}
	os.Exit(code)
}

// fixture is a client with a new topic. Groups and queues get the name of the topic.
type fixture struct {
	*testing.T
	ctx    context.Context
	client *quipu.Client
	topic  string
}

func setUp(t *testing.T) *fixture {
	if os.Getenv("QUIPU_SERVER") == "" || os.Getenv("QUIPU_CA") == "" {
		t.Fatal("this test needs a cluster with TLS: run `bash tests/run system sdk::`")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	t.Cleanup(cancel)
	client, err := quipu.Connect(ctx, "")
	f := &fixture{T: t, ctx: ctx, client: client}
	f.must(err)
	t.Cleanup(func() { f.must(client.Close(context.Background())) })
	f.topic = f.newTopic(1, nil)
	return f
}

func (f *fixture) must(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) equal(found, expected any) {
	f.Helper()
	if !reflect.DeepEqual(found, expected) {
		f.Fatalf("found %+v, expected %+v", found, expected)
	}
}

func (f *fixture) fails(err, kind error, text string) {
	f.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), text) {
		f.Errorf("found %v, expected %v with %q", err, kind, text)
	}
}

func (f *fixture) newTopic(partitions int, settings map[string]string) string {
	name := "test-" + rand.Text()
	f.must(f.client.CreateTopic(f.ctx, quipu.TopicConfig{
		Name: name, Partitions: partitions, Settings: settings,
	}))
	return name
}

func (f *fixture) fill(count int) {
	producer, err := f.client.NewProducer(f.ctx, quipu.ProducerConfig{Topic: f.topic, Compress: true})
	f.must(err)
	for number := range count {
		_, err := producer.Send(f.ctx, text(strconv.Itoa(number)))
		f.must(err)
	}
	f.must(producer.Close(context.Background()))
}

func (f *fixture) replay(config quipu.ReaderConfig) []string {
	var values []string
	for record, err := range f.client.Replay(f.ctx, config).Records() {
		f.must(err)
		values = append(values, string(record.Value))
	}
	return values
}

func (f *fixture) group() quipu.ConsumerConfig {
	return quipu.ConsumerConfig{Group: f.topic, Topics: []string{f.topic}}
}

func (f *fixture) progress() *pb.GroupOffset {
	found, err := pb.NewGroupServiceClient(f.client).FetchOffsets(f.ctx, &pb.FetchOffsetsRequest{
		Group: f.topic,
	})
	f.must(err)
	return found.Offsets[0]
}

func (f *fixture) hasNoLag() bool {
	lag := f.progress().Lag
	return lag != nil && *lag == 0
}

func (f *fixture) waitUntil(isDone func() bool) {
	for !isDone() {
		f.must(f.ctx.Err())
		time.Sleep(50 * time.Millisecond)
	}
}

// inBackground runs a loop until the end of the test.
func (f *fixture) inBackground(run func(context.Context) error) {
	ended := make(chan error)
	go func() { ended <- run(f.Context()) }()
	f.Cleanup(func() { f.must(<-ended) })
}

func text(value string) quipu.Record { return quipu.Record{Value: []byte(value)} }

func first[T any](records iter.Seq2[T, error]) (record T, err error) {
	for record, err = range records {
		break
	}
	return record, err
}

func errorOf[T any](_ T, err error) error { return err }

func TestBadInputAndAClusterThatIsDownAreNamed(t *testing.T) {
	f := setUp(t)
	ctx, client := f.ctx, f.client
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	f.must(err)
	f.must(listener.Close())
	down := listener.Addr().String()
	f.fails(errorOf(quipu.Connect(ctx, down, quipu.WithTimeout(time.Second))),
		quipu.ErrUnavailable, "cannot connect to "+down)
	f.fails(errorOf(quipu.Connect(ctx, "http://log-1")), quipu.ErrInvalidArgument, "HOST:PORT")
	f.fails(errorOf(quipu.Connect(ctx, "", quipu.WithToken("quipu_wrong"))),
		quipu.ErrPermissionDenied, "token")
	f.fails(client.CreateTopic(ctx, quipu.TopicConfig{Name: "a b"}),
		quipu.ErrInvalidArgument, "invalid name")
	f.fails(client.CreateTopic(ctx, quipu.TopicConfig{Name: f.topic}), quipu.ErrAlreadyExists, f.topic)
	f.fails(errorOf(client.Send(ctx, "missing", text(""))), quipu.ErrNotFound, "does not exist")
	f.fails(
		errorOf(first(client.Replay(ctx, quipu.ReaderConfig{
			Topic: f.topic, Start: quipu.AtOffset(-1),
		}).Records())),
		quipu.ErrInvalidArgument,
		"-1",
	)
	f.fails(
		client.Work(ctx, quipu.WorkerConfig{Queue: "missing"},
			func(context.Context, *quipu.Job) error { return nil }),
		quipu.ErrNotFound,
		"missing",
	)

	f.must(client.CreateGroup(ctx, quipu.GroupConfig{Name: f.topic, Topics: []string{f.topic}}))
	queue := quipu.QueueConfig{Name: f.topic, Topics: []string{f.topic}, ExistOK: true}
	f.fails(client.CreateQueue(ctx, queue), quipu.ErrConflict, "consumer group")

	f.must(client.Close(context.Background()))
	f.fails(errorOf(client.Send(ctx, f.topic, text(""))), quipu.ErrClosed, "closed")
	f.fails(errorOf(first(client.Consume(ctx, f.group()))), quipu.ErrClosed, "closed")
}

func TestARecordComesBackAsItWasSent(t *testing.T) {
	f := setUp(t)
	headers := quipu.Headers{{Name: "a", Value: []byte("1")}, {Name: "a", Value: []byte("2")}}
	sent := []quipu.Record{
		{Key: []byte{}, Value: []byte{}, Headers: headers, EventTime: time.UnixMilli(5)},
		{},
	}
	for i, record := range sent {
		position, err := f.client.Send(f.ctx, f.topic, record)
		f.must(err)
		f.equal(position.Offset, int64(i))
		found, err := first(f.client.Replay(f.ctx, quipu.ReaderConfig{
			Topic: f.topic, Start: quipu.AtOffset(int64(i)),
		}).Records())
		f.must(err)
		record.Topic, record.Offset, record.Time = f.topic, int64(i), found.Time
		f.equal(*found, record)
	}
}

func TestKeysArePlacedAsTheNodePlacesThem(t *testing.T) {
	f := setUp(t)
	topic := f.newTopic(7, nil)
	for length := range 10 {
		key := []byte("\xffany-length")[:length]
		batch := &pb.RecordBatch{Records: []*pb.LogRecord{{Key: key}}}
		stored, err := pb.NewLogServiceClient(f.client).Produce(f.ctx, &pb.ProduceRequest{
			Topic: topic, Batch: batch,
		})
		f.must(err)
		position, err := f.client.Send(f.ctx, topic, quipu.Record{Key: key})
		f.must(err)
		f.equal(position.Partition, int(stored.Positions[0].Partition))
	}
}

func TestAnIdleProducerLearnsOfNewPartitions(t *testing.T) {
	f := setUp(t)
	record := quipu.Record{Key: []byte("1")}
	f.must(errorOf(f.client.Send(f.ctx, f.topic, record)))
	f.must(errorOf(pb.NewTopicServiceClient(f.client).AddPartitions(f.ctx, &pb.AddPartitionsRequest{
		Name: f.topic, PartitionCount: 5,
	})))
	time.Sleep(14 * time.Second)
	position, err := f.client.Send(f.ctx, f.topic, record)
	f.must(err)
	f.equal(position.Partition, 4)
}

func TestAnInvalidRecordFailsAloneAndIsReportedOnce(t *testing.T) {
	f := setUp(t)
	topic := f.newTopic(1, map[string]string{"max.record.bytes": "1024"})
	producer, err := f.client.NewProducer(f.ctx, quipu.ProducerConfig{Topic: topic})
	f.must(err)
	large := text(strings.Repeat("x", 2000))
	var deliveries []quipu.Delivery
	for _, record := range []quipu.Record{text("a"), large, text("b"), large, text("c")} {
		delivery, err := producer.Send(f.ctx, record)
		f.must(err)
		deliveries = append(deliveries, delivery)
	}
	f.fails(errorOf(deliveries[1].Wait(f.ctx)), quipu.ErrInvalidArgument, "1024")
	err = producer.Flush(f.ctx)
	f.fails(err, quipu.ErrInvalidArgument, "1 of the records")
	report, _ := errors.AsType[*quipu.DeliveryError](err)
	f.equal(report.Failed[0].Record.Value, large.Value)
	f.must(producer.Close(f.ctx))
	position, err := deliveries[4].Wait(f.ctx)
	f.must(err)
	f.equal(position.Offset, int64(2))
	f.equal(f.replay(quipu.ReaderConfig{Topic: topic}), []string{"a", "b", "c"})
	f.fails(errorOf(producer.Send(f.ctx, text("late"))), quipu.ErrClosed, "producer")
}

func TestAFullBufferMakesSendWait(t *testing.T) {
	f := setUp(t)
	producer, err := f.client.NewProducer(f.ctx, quipu.ProducerConfig{Topic: f.topic, BufferBytes: 1})
	f.must(err)
	delivery, err := producer.Send(f.ctx, text("first"))
	f.must(err)
	f.must(errorOf(producer.Send(f.ctx, text("second"))))
	select {
	case <-delivery.Done():
	default:
		t.Error("the second record did not wait for the first one")
	}
}

func TestConcurrentSendersKeepTheOrderOfTheirKeys(t *testing.T) {
	f := setUp(t)
	topic := f.newTopic(3, nil)
	producer, err := f.client.NewProducer(f.ctx, quipu.ProducerConfig{
		Topic: topic, BufferBytes: 10_000,
	})
	f.must(err)
	var senders sync.WaitGroup
	for sender := range 8 {
		senders.Go(func() {
			record := quipu.Record{Key: []byte{byte(sender)}, Value: make([]byte, 1)}
			for number := range 250 {
				// The producer has copied the value, so its memory is used again.
				record.Value[0] = byte(number)
				if _, err := producer.Send(f.ctx, record); err != nil {
					t.Error(err)
				}
			}
		})
	}
	senders.Wait()
	f.must(producer.Flush(f.ctx))
	next := make([]byte, 8)
	for record, err := range f.client.Replay(f.ctx, quipu.ReaderConfig{Topic: topic}).Records() {
		f.must(err)
		f.equal(record.Value[0], next[record.Key[0]])
		next[record.Key[0]]++
	}
	f.equal(next, slices.Repeat([]byte{250}, 8))
}

func TestOnlyProcessedRecordsAreCommitted(t *testing.T) {
	f := setUp(t)
	f.fill(1000)
	for record, err := range f.client.Consume(f.ctx, f.group()) {
		f.must(err)
		if record.Offset == 4 {
			break
		}
	}
	f.equal(f.progress().NextOffset, uint64(4))
	ctx, stop := context.WithCancel(f.ctx)
	defer stop()
	for record, err := range f.client.Consume(ctx, f.group()) {
		f.must(err)
		if record.Offset == 6 {
			stop()
		}
	}
	f.equal(f.progress().NextOffset, uint64(7))
	var last []quipu.Record
	for records, err := range f.client.ConsumeBatches(f.ctx, f.group()) {
		f.must(err)
		if last = records; len(records) >= 10 {
			break
		}
	}
	f.equal(f.progress().NextOffset, uint64(last[0].Offset))
}

func TestAConsumerReportsAGap(t *testing.T) {
	f := setUp(t)
	f.fill(10)
	f.must(f.client.CreateGroup(f.ctx, quipu.GroupConfig{Name: f.topic, Topics: []string{f.topic}}))
	f.must(errorOf(pb.NewTopicServiceClient(f.client).DeleteRecords(f.ctx, &pb.DeleteRecordsRequest{
		Name: f.topic, BeforeOffset: 8,
	})))
	var gaps []quipu.Gap
	config := f.group()
	config.OnGap = func(gap quipu.Gap) { gaps = append(gaps, gap) }
	record, err := first(f.client.Consume(f.ctx, config))
	f.must(err)
	f.equal(record.Offset, int64(8))
	f.equal(gaps, []quipu.Gap{{Topic: f.topic, To: 8}})
}

func TestAReplayHasAStartAndAnEnd(t *testing.T) {
	f := setUp(t)
	f.fill(3)
	time.Sleep(10 * time.Millisecond)
	middle := quipu.AtTime(time.Now())
	f.fill(2)
	f.equal(
		f.replay(quipu.ReaderConfig{Topic: f.topic, Start: quipu.AtOffset(1), End: quipu.AtOffset(4)}),
		[]string{"1", "2", "0"},
	)
	f.equal(f.replay(quipu.ReaderConfig{Topic: f.topic, Start: middle}), []string{"0", "1"})
	f.equal(f.replay(quipu.ReaderConfig{Topic: f.topic, End: middle}), []string{"0", "1", "2"})
	fromPosition := quipu.ReaderConfig{Topic: f.topic, Start: quipu.AtPosition("0:4")}
	f.equal(f.replay(fromPosition), []string{"1"})

	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	var last error
	for _, last = range f.client.Replay(ctx, quipu.ReaderConfig{Topic: f.topic}).Records() {
		cancel()
	}
	f.fails(last, context.Canceled, "")
}

func TestAFollowerBeginsAtTheCallAndNotAtTheLoop(t *testing.T) {
	f := setUp(t)
	f.fill(3)
	events := f.client.Follow(f.ctx, quipu.ReaderConfig{Topic: f.topic})
	f.fill(2)
	for offset := int64(3); offset < 5; offset++ {
		record, err := first(events.Records())
		f.must(err)
		f.equal(record.Offset, offset)
	}
}

func TestAFunctionForTokensMayFailForAWhile(t *testing.T) {
	f := setUp(t)
	token, err := os.ReadFile(os.Getenv("QUIPU_TOKEN"))
	f.must(err)
	answers := []string{string(token), "", "", string(token)}
	client, err := quipu.Connect(f.ctx, "", quipu.WithTokenFunc(func(context.Context) (string, error) {
		answer := answers[0]
		if len(answers) > 1 {
			answers = answers[1:]
		}
		return answer, nil
	}))
	f.must(err)
	f.must(client.CreateTopic(f.ctx, quipu.TopicConfig{Name: f.topic, ExistOK: true}))
	f.must(client.Close(context.Background()))
}

func TestARefusedRepetitionLeavesTheOutcomeUnknown(t *testing.T) {
	f := &fixture{T: t, ctx: t.Context()}
	t.Setenv("QUIPU_CA", "")
	t.Setenv("QUIPU_TOKEN", "")
	failures := make(chan error, 2)
	node := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); strings.HasSuffix(method, "/Write") {
			return <-failures
		}
		return stream.SendMsg(&pb.GetTopologyResponse{})
	}))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	f.must(err)
	go node.Serve(listener)
	defer node.Stop()
	client, err := quipu.Connect(f.ctx, listener.Addr().String())
	f.must(err)
	for _, code := range []codes.Code{codes.PermissionDenied, codes.NotFound, codes.InvalidArgument} {
		failures <- status.Error(codes.Unavailable, "OUTCOME_UNKNOWN: no response")
		failures <- status.Error(code, "refused")
		err = client.Transact(f.ctx, func(tx *quipu.Tx) error {
			tx.Send("orders", text("cup"))
			return nil
		})
		f.fails(err, quipu.ErrOutcomeUnknown, "refused")
	}
	f.must(client.Close(context.Background()))
}

// connectThrough returns a client whose calls of one method reach the cluster only if intercept
// forwards them.
func (f *fixture) connectThrough(
	intercepted string, intercept func(forward func() error) error, options ...quipu.Option,
) *quipu.Client {
	proxy := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		// An empty message keeps all fields as unknown ones.
		var request, response emptypb.Empty
		if err := stream.RecvMsg(&request); err != nil {
			return err
		}
		method, _ := grpc.MethodFromServerStream(stream)
		forward := func() error {
			err := f.client.Invoke(f.ctx, method, &request, &response)
			return cmp.Or(errors.Unwrap(err), err)
		}
		var err error
		if method == intercepted {
			err = intercept(forward)
		} else {
			err = forward()
		}
		if err != nil {
			return err
		}
		return stream.SendMsg(&response)
	}))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	f.must(err)
	go proxy.Serve(listener)
	f.Cleanup(proxy.Stop)
	f.Setenv("QUIPU_CA", "")
	f.Setenv("QUIPU_TOKEN", "")
	client, err := quipu.Connect(f.ctx, listener.Addr().String(), options...)
	f.must(err)
	f.Cleanup(func() { f.must(client.Close(context.Background())) })
	return client
}

func TestARepeatedBatchIsSplitOnlyIfItIsNotStored(t *testing.T) {
	f := setUp(t)
	for _, isStored := range []bool{false, true} {
		topic := f.newTopic(1, nil)
		var calls atomic.Int32
		queued := make(chan struct{})
		client := f.connectThrough(pb.LogService_Produce_FullMethodName, func(forward func() error) error {
			if calls.Add(1) != 2 {
				// The first record waits, so that the next two form one batch.
				<-queued
				return forward()
			}
			if isStored {
				if err := forward(); err != nil {
					return err
				}
			}
			_, err := pb.NewTopicServiceClient(f.client).AlterTopic(f.ctx, &pb.AlterTopicRequest{
				Name: topic, Set: map[string]string{"max.message.bytes": "2000"},
			})
			return cmp.Or(err, status.Error(codes.Unavailable, "OUTCOME_UNKNOWN: no response"))
		})
		producer, err := client.NewProducer(f.ctx, quipu.ProducerConfig{Topic: topic})
		f.must(err)
		values := []string{"first", strings.Repeat("a", 1500), strings.Repeat("b", 1500)}
		for _, value := range values {
			f.must(errorOf(producer.Send(f.ctx, text(value))))
			f.waitUntil(func() bool { return calls.Load() > 0 })
		}
		close(queued)
		f.must(producer.Close(context.Background()))
		f.equal(f.replay(quipu.ReaderConfig{Topic: topic}), values)
	}
}

func TestASendWhoseContextHasEndedStoresNothing(t *testing.T) {
	f := setUp(t)
	f.must(errorOf(f.client.Send(f.ctx, f.topic, text("first"))))
	ended, cancel := context.WithCancel(f.ctx)
	cancel()
	f.fails(errorOf(f.client.Send(ended, f.topic, text("late"))), context.Canceled, "")
	f.must(errorOf(f.client.Send(f.ctx, f.topic, text("last"))))
	f.equal(f.replay(quipu.ReaderConfig{Topic: f.topic}), []string{"first", "last"})
}

func TestAMemberDoesNotContinueInAGroupThatWasCreatedAgain(t *testing.T) {
	f := setUp(t)
	f.fill(1)
	config := f.group()
	config.ProcessingTimeout = time.Second
	groups := pb.NewGroupServiceClient(f.client)
	for record, err := range f.client.Consume(f.ctx, config) {
		if record == nil || record.Topic != config.Topics[0] {
			f.fails(err, quipu.ErrNotFound, "created again")
			return
		}
		// The deletion succeeds when the node has removed the slow member.
		for errorOf(groups.DeleteGroup(f.ctx, &pb.DeleteGroupRequest{Group: config.Group})) != nil {
			f.must(f.ctx.Err())
			time.Sleep(100 * time.Millisecond)
		}
		f.topic = f.newTopic(1, nil)
		f.fill(1)
		other := quipu.GroupConfig{Name: config.Group, Topics: []string{f.topic}}
		f.must(f.client.CreateGroup(f.ctx, other))
	}
	t.Fatal("the loop has ended without an error")
}

func TestTheOutcomeOfAHandlerDecidesWhatHappensToAJob(t *testing.T) {
	f := setUp(t)
	f.must(f.client.CreateQueue(f.ctx, quipu.QueueConfig{Name: f.topic, Topics: []string{f.topic}}))
	for _, value := range []string{"bad", "panics", "early", "slow"} {
		f.must(errorOf(f.client.Send(f.ctx, f.topic, text(value))))
	}
	var mu sync.Mutex
	seen := map[string]int{}
	handle := func(ctx context.Context, job *quipu.Job) error {
		mu.Lock()
		seen[string(job.Value)]++
		step := fmt.Sprint(string(job.Value), " ", seen[string(job.Value)])
		mu.Unlock()
		switch step {
		case "bad 1":
			return quipu.Reject(errors.New("no such product"))
		case "panics 1":
			panic("a bug")
		case "early 1":
			return quipu.RetryAfter(100 * time.Millisecond)
		case "slow 1":
			time.Sleep(7 * time.Second)
		}
		return ctx.Err()
	}
	f.inBackground(func(ctx context.Context) error {
		return f.client.Work(ctx, quipu.WorkerConfig{
			Queue: f.topic, Concurrency: 3, Lease: 5 * time.Second,
		}, handle)
	})
	f.waitUntil(f.hasNoLag)
	f.equal(f.progress().GetDeadLetters(), uint64(1))
	mu.Lock()
	defer mu.Unlock()
	f.equal(seen, map[string]int{"bad": 1, "panics": 2, "early": 2, "slow": 1})
}

func TestAJobWhoseHandlerGivesUpAfterTheLeaseIsRedelivered(t *testing.T) {
	f := setUp(t)
	f.must(f.client.CreateQueue(f.ctx, quipu.QueueConfig{Name: f.topic, Topics: []string{f.topic}}))
	f.must(errorOf(f.client.Send(f.ctx, f.topic, text("long"))))
	client := f.connectThrough(pb.QueueService_Extend_FullMethodName, func(func() error) error {
		return status.Error(codes.PermissionDenied, "refused")
	})
	var attempts atomic.Int32
	handle := func(ctx context.Context, _ *quipu.Job) error {
		if attempts.Add(1) == 1 {
			<-ctx.Done()
		}
		return nil
	}
	f.inBackground(func(ctx context.Context) error {
		return client.Work(ctx, quipu.WorkerConfig{Queue: f.topic, Lease: 5 * time.Second}, handle)
	})
	f.waitUntil(f.hasNoLag)
	f.equal(attempts.Load() > 1, true)
}

// lineWriter passes each line of a log to a function.
type lineWriter func(string)

func (w lineWriter) Write(line []byte) (int, error) {
	w(string(line))
	return len(line), nil
}

func TestAJobThatATransactionHasFinishedIsNotReportedAsLost(t *testing.T) {
	f := setUp(t)
	f.must(f.client.CreateQueue(f.ctx, quipu.QueueConfig{Name: f.topic, Topics: []string{f.topic}}))
	f.fill(1)
	log := slog.NewTextHandler(lineWriter(func(line string) { t.Error(line) }), nil)
	client := f.connectThrough(pb.QueueService_Extend_FullMethodName, func(func() error) error {
		return status.Error(codes.PermissionDenied, "refused")
	}, quipu.WithLogger(slog.New(log)))
	running, stop := context.WithCancel(f.ctx)
	defer stop()
	config := quipu.WorkerConfig{Queue: f.topic, Lease: 15 * time.Second}
	f.must(client.Work(running, config, func(ctx context.Context, job *quipu.Job) error {
		defer stop()
		<-ctx.Done()
		return client.Transact(f.ctx, func(tx *quipu.Tx) error {
			tx.Ack(job)
			return nil
		})
	}))
}

func TestAStopLetsATransformFinishItsRecord(t *testing.T) {
	f := setUp(t)
	f.fill(1)
	running, stop := context.WithCancel(f.ctx)
	defer stop()
	handle := func(ctx context.Context, _ quipu.Record, _ *quipu.Tx) error {
		stop()
		return ctx.Err()
	}
	f.must(f.client.Transform(running, f.group(), handle))
	f.equal(f.hasNoLag(), true)
}

func TestATransformThatBecomesSlowStoresItsProgress(t *testing.T) {
	f := setUp(t)
	f.fill(6)
	running, stop := context.WithCancel(f.ctx)
	defer stop()
	handle := func(_ context.Context, record quipu.Record, _ *quipu.Tx) error {
		switch record.Offset {
		case 2:
			time.Sleep(1100 * time.Millisecond)
		case 3:
			stop()
		}
		return nil
	}
	f.must(f.client.Transform(running, f.group(), handle))
	f.equal(f.progress().GetLag() <= 3, true)
}

func TestAJobThatIsSentAgainWithItsHeadersGetsTheNewDelay(t *testing.T) {
	f := setUp(t)
	f.must(f.client.CreateQueue(f.ctx, quipu.QueueConfig{Name: f.topic, Topics: []string{f.topic}}))
	delayed := quipu.Record{Value: []byte("in an hour"), Delay: time.Hour}
	delayed.Headers.Set("deliver-at-ms", "1")
	for _, record := range []quipu.Record{delayed, text("now")} {
		_, err := f.client.Send(f.ctx, f.topic, record)
		f.must(err)
	}
	received, err := pb.NewQueueServiceClient(f.client).Receive(f.ctx, &pb.ReceiveRequest{
		Group: f.topic,
	})
	f.must(err)
	f.equal(string(received.Deliveries[0].Record.Value), "now")
}

func TestARequestGetsItsOwnReply(t *testing.T) {
	f := setUp(t)
	replies := f.newTopic(3, nil)
	f.must(f.client.CreateQueue(f.ctx, quipu.QueueConfig{Name: f.topic, Topics: []string{f.topic}}))
	f.inBackground(func(ctx context.Context) error {
		config := quipu.WorkerConfig{Queue: f.topic, Concurrency: 4}
		return f.client.Work(ctx, config, func(ctx context.Context, job *quipu.Job) error {
			if string(job.Value) == "ignored" {
				return nil
			}
			return f.client.Reply(ctx, job.Record, quipu.Record{Value: job.Value})
		})
	})
	var requests sync.WaitGroup
	for number := range 20 {
		requests.Go(func() {
			reply, err := f.client.Request(f.ctx, f.topic, replies, text(strconv.Itoa(number)))
			if err != nil || string(reply.Value) != strconv.Itoa(number) {
				t.Errorf("request %d got %q, %v", number, reply.Value, err)
			}
		})
	}
	requests.Wait()
	short, cancel := context.WithTimeout(f.ctx, 5*time.Second)
	defer cancel()
	f.fails(errorOf(f.client.Request(short, f.topic, replies, text("ignored"))),
		quipu.ErrNoReply, f.topic)
}

func TestATransactionStoresAllOrNothingAndANumberOnce(t *testing.T) {
	f := setUp(t)
	f.fails(f.client.Transact(f.ctx, func(tx *quipu.Tx) error {
		tx.Send(f.topic, text("lost"))
		tx.Send("missing", text("lost"))
		return nil
	}), quipu.ErrNotFound, "missing")
	for range 2 {
		f.must(f.client.Transact(f.ctx, func(tx *quipu.Tx) error {
			tx.SetNumber(f.topic, 1)
			tx.Send(f.topic, text("row"))
			return nil
		}))
	}
	f.equal(f.replay(quipu.ReaderConfig{Topic: f.topic}), []string{"row"})
}

func TestJobsThatShareTransactionsStoreTheirResultsOnceDespiteBadNeighbours(t *testing.T) {
	f := setUp(t)
	results := f.newTopic(1, nil)
	f.must(f.client.CreateQueue(f.ctx, quipu.QueueConfig{Name: f.topic, Topics: []string{f.topic}}))
	f.fill(200)
	f.inBackground(func(ctx context.Context) error {
		config := quipu.WorkerConfig{Queue: f.topic, Concurrency: 16}
		return f.client.Work(ctx, config, func(ctx context.Context, job *quipu.Job) error {
			finish := func(topic string) error {
				return f.client.Transact(ctx, func(tx *quipu.Tx) error {
					tx.Send(topic, quipu.Record{Value: job.Value})
					tx.Ack(job)
					return nil
				})
			}
			var err, expected error
			switch job.Offset % 40 {
			case 10:
				err, expected = finish("missing"), quipu.ErrNotFound
			case 30:
				// The job is finished behind the back of its transaction.
				_, err = pb.NewQueueServiceClient(f.client).Ack(ctx,
					&pb.AckRequest{Receipts: []string{quipu.ReceiptOf(job)}})
				err, expected = errors.Join(err, finish(results)), quipu.ErrConflict
			default:
				err = finish(results)
			}
			if !errors.Is(err, expected) {
				t.Errorf("job %d: found %v, expected %v", job.Offset, err, expected)
			}
			return nil
		})
	})
	f.waitUntil(f.hasNoLag)
	stored := f.replay(quipu.ReaderConfig{Topic: results})
	f.equal(len(stored), 190)
	f.equal(len(slices.Compact(slices.Sorted(slices.Values(stored)))), 190)
}

func TestAChangeAfterTheEndOfATransactionPanics(t *testing.T) {
	f := setUp(t)
	var ended *quipu.Tx
	f.must(f.client.Transact(f.ctx, func(tx *quipu.Tx) error {
		ended = tx
		return nil
	}))
	for _, change := range []func(){
		func() { ended.Send(f.topic, text("late")) },
		func() { ended.Ack(&quipu.Job{}) },
		func() { ended.SetNumber(f.topic, 1) },
	} {
		func() {
			defer func() { f.equal(strings.Contains(fmt.Sprint(recover()), "has ended"), true) }()
			change()
		}()
	}
}

func TestATransformWhosePartitionMovesRepeatsNoResult(t *testing.T) {
	f := setUp(t)
	f.fill(20)
	results := f.newTopic(1, nil)
	f.must(f.client.CreateGroup(f.ctx, quipu.GroupConfig{Name: f.topic, Topics: []string{f.topic}}))
	isReset := false
	f.inBackground(func(ctx context.Context) error {
		return f.client.Transform(ctx, f.group(), func(
			ctx context.Context, record quipu.Record, tx *quipu.Tx,
		) error {
			tx.Send(results, record)
			if record.Offset != 10 || isReset {
				return nil
			}
			// The reset ends the assignment while the transaction is being filled.
			isReset = true
			target := &pb.OffsetSpec{Spec: &pb.OffsetSpec_Offset{Offset: f.progress().NextOffset}}
			return errorOf(pb.NewGroupServiceClient(f.client).ResetOffsets(ctx, &pb.ResetOffsetsRequest{
				Group: f.topic, Target: target,
			}))
		})
	})
	f.waitUntil(func() bool { return f.progress().NextOffset == 20 })
	f.equal(f.replay(quipu.ReaderConfig{Topic: results}), f.replay(quipu.ReaderConfig{Topic: f.topic}))
}

func TestATransformDividesResultsThatExceedOneRequest(t *testing.T) {
	f := setUp(t)
	f.fill(2000)
	results := f.newTopic(1, nil)
	ctx, stop := context.WithCancel(f.ctx)
	defer stop()
	enlarge := func(_ context.Context, record quipu.Record, tx *quipu.Tx) error {
		if record.Offset >= 1964 {
			tx.Send(results, quipu.Record{Value: make([]byte, 1_000_000)})
		}
		if record.Offset == 1999 {
			stop()
		}
		return nil
	}
	f.must(f.client.Transform(ctx, f.group(), enlarge))
	f.equal(len(f.replay(quipu.ReaderConfig{Topic: results})), 36)
	f.equal(f.progress().NextOffset, uint64(2000))
}

func TestNoKeyIsMisplacedInATopicThatIsCreatedAgain(t *testing.T) {
	f := setUp(t)
	record, topics := quipu.Record{Key: []byte("1")}, pb.NewTopicServiceClient(f.client)
	f.must(errorOf(f.client.Send(f.ctx, f.topic, record)))
	for _, countChanges := range []bool{true, false} {
		f.must(errorOf(topics.DeleteTopic(f.ctx, &pb.DeleteTopicRequest{Name: f.topic})))
		f.must(f.client.CreateTopic(f.ctx, quipu.TopicConfig{Name: f.topic, Partitions: 5}))
		position, err := f.client.Send(f.ctx, f.topic, record)
		// There is no error if the producer has learned of the new topic in time.
		if countChanges && err != nil {
			f.fails(err, quipu.ErrNotFound, "another number of partitions")
			position, err = f.client.Send(f.ctx, f.topic, record)
		}
		f.must(err)
		f.equal(position, quipu.RecordMetadata{Partition: 4})
	}
}

func TestATransformContinuesInATopicThatIsCreatedAgain(t *testing.T) {
	f := setUp(t)
	f.must(errorOf(f.client.Send(f.ctx, f.topic, text("old"))))
	results, topics := f.newTopic(1, nil), pb.NewTopicServiceClient(f.client)
	ctx, stop := context.WithCancel(f.ctx)
	defer stop()
	forward := func(_ context.Context, record quipu.Record, tx *quipu.Tx) error {
		tx.Send(results, record)
		if string(record.Value) == "old" {
			f.must(errorOf(topics.DeleteTopic(ctx, &pb.DeleteTopicRequest{Name: f.topic})))
			f.must(f.client.CreateTopic(ctx, quipu.TopicConfig{Name: f.topic}))
			f.fill(1)
		} else {
			stop()
		}
		return nil
	}
	f.must(f.client.Transform(ctx, f.group(), forward))
	f.equal(f.replay(quipu.ReaderConfig{Topic: results}), []string{"0"})
}

func TestASnapshotWithItsPositionSurvivesJSON(t *testing.T) {
	f := setUp(t)
	f.fill(3)
	event := quipu.Record{Key: []byte("alice"), Value: []byte("-1")}
	events := []quipu.Record{event, event}
	var snapshot struct {
		Events   int
		Position quipu.Position
	}
	for round := range 3 {
		history := f.client.Replay(f.ctx, quipu.ReaderConfig{
			Topic: f.topic, Key: event.Key, Start: quipu.AtPosition(snapshot.Position),
		})
		for _, err := range history.Records() {
			f.must(err)
			snapshot.Events++
		}
		f.equal(snapshot.Events, 2*round)
		snapshot.Position = history.Position()
		saved, err := json.Marshal(snapshot)
		f.must(err)
		snapshot.Position = ""
		f.must(json.Unmarshal(saved, &snapshot))
		unchanged := quipu.UnchangedSince(snapshot.Position)
		stored, err := f.client.Append(f.ctx, f.topic, events, unchanged)
		f.must(err)
		f.equal(stored[1].Offset, int64(4+2*round))
		f.fails(errorOf(f.client.Append(f.ctx, f.topic, events, unchanged)), quipu.ErrConditionFailed, "")
	}
	f.fails(errorOf(f.client.Append(f.ctx, f.topic, events, quipu.IfAbsent())),
		quipu.ErrConditionFailed, "")
	other := quipu.ReaderConfig{
		Topic: f.newTopic(1, nil), Key: event.Key, Start: quipu.AtPosition(snapshot.Position),
	}
	f.fails(errorOf(first(f.client.Replay(f.ctx, other).Records())), quipu.ErrStalePosition, "another")
}

func TestAPositionInTheLoopIncludesTheCurrentRecord(t *testing.T) {
	f := setUp(t)
	f.fill(3)
	history := f.client.Replay(f.ctx, quipu.ReaderConfig{Topic: f.topic})
	for record, err := range history.Records() {
		f.must(err)
		f.equal(history.Position().Offsets(), map[int]int64{0: record.Offset + 1})
	}
}

func TestCloseGivesUpAtItsDeadlineButSurvivesACancelledContext(t *testing.T) {
	f := setUp(t)
	var isDown atomic.Bool
	client := f.connectThrough(pb.LogService_Produce_FullMethodName, func(forward func() error) error {
		if isDown.Load() {
			return status.Error(codes.Unavailable, "LEADER_NOT_AVAILABLE: no leader")
		}
		return forward()
	})
	for _, hasOutage := range []bool{false, true} {
		producer, err := client.NewProducer(f.ctx, quipu.ProducerConfig{Topic: f.topic})
		f.must(err)
		isDown.Store(hasOutage)
		f.must(errorOf(producer.Send(f.ctx, text("cup"))))
		if !hasOutage {
			cancelled, cancel := context.WithCancel(f.ctx)
			cancel()
			f.must(producer.Close(cancelled))
			continue
		}
		limited, cancel := context.WithTimeout(f.ctx, 100*time.Millisecond)
		defer cancel()
		report, _ := errors.AsType[*quipu.DeliveryError](producer.Flush(limited))
		f.equal(report.PendingCount, 1)
		report, _ = errors.AsType[*quipu.DeliveryError](producer.Close(limited))
		f.equal(string(report.Failed[0].Record.Value), "cup")
	}
}

func TestAClosedClientDoesNotLookLikeAnEmptyTopic(t *testing.T) {
	f := setUp(t)
	f.must(f.client.Close(f.ctx))
	f.fails(errorOf(first(f.client.Consume(f.ctx, f.group()))), quipu.ErrClosed, "")
	follower := f.client.Follow(f.ctx, quipu.ReaderConfig{Topic: f.topic})
	f.fails(errorOf(first(follower.Records())), quipu.ErrClosed, "")
}

func TestAMemberChoosesItsOffsetAndLearnsOfALostPartition(t *testing.T) {
	f := setUp(t)
	f.fill(5)
	ctx, stop := context.WithCancel(f.ctx)
	defer stop()
	var seen []string
	config := f.group()
	config.OnAssign = func(assigned []quipu.TopicPartition) (map[quipu.TopicPartition]int64, error) {
		seen = append(seen, "assigned")
		return map[quipu.TopicPartition]int64{assigned[0]: 4}, nil
	}
	config.OnLost = func([]quipu.TopicPartition) { seen = append(seen, "lost") }
	config.OnRevoke = func([]quipu.TopicPartition) { seen = append(seen, "revoked") }
	for record, err := range f.client.Consume(ctx, config) {
		f.must(err)
		if seen = append(seen, string(record.Value)); len(seen) > 2 {
			stop()
			continue
		}
		start := &pb.OffsetSpec{Spec: &pb.OffsetSpec_Offset{}}
		reset := &pb.ResetOffsetsRequest{Group: f.topic, Target: start}
		f.must(errorOf(pb.NewGroupServiceClient(f.client).ResetOffsets(f.ctx, reset)))
	}
	f.equal(seen, []string{"assigned", "4", "lost", "assigned", "4", "revoked"})
}

func TestReusedRecordsHaveTheirOwnContent(t *testing.T) {
	const count = 200_000
	f := setUp(t)
	f.fill(count)
	config := f.group()
	config.ReuseRecords = true
	next := 0
	for record, err := range f.client.Consume(f.ctx, config) {
		f.must(err)
		f.equal(string(record.Value), strconv.Itoa(next))
		if next++; next == count {
			break
		}
	}
	f.equal(f.progress().NextOffset, uint64(count-1))
	values := f.replay(quipu.ReaderConfig{Topic: f.topic, ReuseRecords: true})
	f.equal(values[count-1], strconv.Itoa(count-1))
}

func TestTheTestHelperStartsAnEmptyServer(t *testing.T) {
	f := &fixture{T: t, ctx: t.Context(), client: quiputest.Connect(t)}
	f.topic = f.newTopic(1, nil)
	f.fill(1)
	f.equal(f.replay(quipu.ReaderConfig{Topic: f.topic}), []string{"0"})
}
