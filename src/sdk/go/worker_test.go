package quipu

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "quipu/v1"
)

// scriptedQueue delivers each of its jobs once, and notes the calls and the log of a worker.
type scriptedQueue struct {
	pb.UnimplementedQueueServiceServer
	began time.Time

	mu         sync.Mutex
	jobs       []string
	outcomes   []string
	extendedAt time.Duration
	log        strings.Builder
	// receives has the requests, and ackCalls counts the calls of Ack.
	receives []*pb.ReceiveRequest
	ackCalls int

	// A test may set the remaining fields before it starts the worker.
	receiveTime, ackTime time.Duration
	ackError             error
	lost                 []string
}

func startQueue(t *testing.T, jobs ...string) (*scriptedQueue, *Client) {
	q := &scriptedQueue{began: time.Now(), jobs: jobs}
	server := grpc.NewServer()
	pb.RegisterQueueServiceServer(server, q)
	return q, connectInMemory(t, server, WithLogger(slog.New(slog.NewTextHandler(&q.log, nil))))
}

func (q *scriptedQueue) Receive(
	ctx context.Context, request *pb.ReceiveRequest,
) (*pb.ReceiveResponse, error) {
	response := &pb.ReceiveResponse{}
	time.Sleep(q.receiveTime)
	q.mu.Lock()
	q.receives = append(q.receives, request)
	for len(q.jobs) > 0 && len(response.Deliveries) < int(request.MaxRecords) {
		response.Deliveries = append(response.Deliveries, &pb.Delivery{Receipt: q.jobs[0]})
		q.jobs = q.jobs[1:]
	}
	q.mu.Unlock()
	if len(response.Deliveries) == 0 {
		sleep(ctx, ms(int(request.GetWaitMs())))
	}
	return response, nil
}

func (q *scriptedQueue) Ack(_ context.Context, request *pb.AckRequest) (*pb.AckResponse, error) {
	time.Sleep(q.ackTime)
	for _, receipt := range request.Receipts {
		q.note("ack", receipt)
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.ackCalls++
	return &pb.AckResponse{Lost: q.lost}, q.ackError
}

func (q *scriptedQueue) Nack(_ context.Context, request *pb.NackRequest) (*pb.NackResponse, error) {
	for _, receipt := range request.Receipts {
		if request.Postpone && request.RetryAfterMs != nil && *request.RetryAfterMs == 0 {
			q.note("back", receipt)
		} else {
			q.note("nack", receipt, request.Postpone, request.Error)
		}
	}
	return &pb.NackResponse{}, nil
}

func (q *scriptedQueue) Extend(context.Context, *pb.ExtendRequest) (*pb.ExtendResponse, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.extendedAt = time.Since(q.began)
	return &pb.ExtendResponse{Lost: q.lost}, nil
}

func (q *scriptedQueue) note(words ...any) {
	q.mu.Lock()
	defer q.mu.Unlock()
	line := fmt.Sprintln(append([]any{time.Since(q.began)}, words...)...)
	q.outcomes = append(q.outcomes, strings.TrimSpace(line))
}

func (q *scriptedQueue) expect(t *testing.T, outcomes ...string) {
	t.Helper()
	synctest.Wait()
	// Calls of different kinds run concurrently.
	slices.Sort(q.outcomes)
	if slices.Sort(outcomes); !slices.Equal(q.outcomes, outcomes) {
		t.Errorf("found %q, expected %q", q.outcomes, outcomes)
	}
}

// count returns the number of outcomes that contain a text.
func (q *scriptedQueue) count(text string) int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return strings.Count(strings.Join(q.outcomes, "\n"), text)
}

func numbered(count int) (jobs []string) {
	for number := range count {
		jobs = append(jobs, strconv.Itoa(number))
	}
	return jobs
}

// workOn runs a worker, and stops it when its handler has returned count times.
func workOn(t *testing.T, c *Client, config WorkerConfig, count int64, handle func(*Job) error) {
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var handled atomic.Int64
	err := c.Work(ctx, config, func(_ context.Context, job *Job) error {
		err := handle(job)
		if handled.Add(1) == count {
			stop()
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
}

func succeed(*Job) error { return nil }

func timedOut(job, limit string) string {
	return fmt.Sprintf("%s nack %s false quipu: the handler has exceeded its processing timeout of "+
		"%[1]s: see WorkerConfig.ProcessingTimeout", limit, job)
}

func TestAHungHandlerLosesItsJobAndItsLateResultHasNoEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q, client := startQueue(t, "hangs", "next")
		ctx, stop := context.WithCancel(t.Context())
		err := client.Work(ctx, WorkerConfig{}, func(ctx context.Context, job *Job) error {
			if job.receipt == "next" {
				stop()
				return nil
			}
			time.Sleep(31 * time.Minute)
			if cause := context.Cause(ctx); !errors.Is(cause, ErrProcessingTimeout) {
				t.Errorf("the cause is %v", cause)
			}
			err := client.Transact(t.Context(), func(tx *Tx) error {
				tx.Ack(job)
				return nil
			})
			if !errors.Is(err, ErrConflict) {
				t.Errorf("the late transaction has returned %v", err)
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Minute)
		q.expect(t, timedOut("hangs", "30m0s"), "30m0s ack next")
		if q.extendedAt < 29*time.Minute || q.extendedAt > 30*time.Minute {
			t.Errorf("the last extension was after %v", q.extendedAt)
		}
		for _, text := range []string{"exceeded its processing timeout", "its result is ignored"} {
			if !strings.Contains(q.log.String(), text) {
				t.Errorf("the log lacks %q:\n%s", text, &q.log)
			}
		}
	})
}

func TestAStoppingWorkerWaitsForTheLongerOfTimeoutAndLeaseAndPrefetchesNothing(t *testing.T) {
	for outcome, config := range map[string]WorkerConfig{
		timedOut("first", "1m0s"): {ProcessingTimeout: time.Minute},
		timedOut("first", "5m0s"): {ProcessingTimeout: time.Minute, Lease: 5 * time.Minute},
		"40m0s ack first":         {ProcessingTimeout: NoTimeout, Lease: 5 * time.Minute},
	} {
		synctest.Test(t, func(t *testing.T) {
			q, client := startQueue(t, "first", "second")
			ctx, stop := context.WithCancel(t.Context())
			err := client.Work(ctx, config, func(context.Context, *Job) error {
				stop()
				sleep(t.Context(), 40*time.Minute)
				return nil
			})
			if q.expect(t, outcome); err != nil || len(q.jobs) != 1 {
				t.Errorf("Work has returned %v, and has left the jobs %v", err, q.jobs)
			}
		})
	}
}

// ReceiptOf lets the tests outside of this package settle a job behind the back of its worker.
func ReceiptOf(job *Job) string { return job.receipt }

func TestShortJobsShareCallsAndAStopWaitsForTheirOutcomes(t *testing.T) {
	for _, concurrency := range []int{1, 16} {
		synctest.Test(t, func(t *testing.T) {
			q, client := startQueue(t, numbered(5000)...)
			q.receiveTime, q.ackTime = time.Millisecond, 2*time.Millisecond
			workOn(t, client, WorkerConfig{Concurrency: concurrency}, 5000, succeed)
			if q.count(" ack") != 5000 || q.ackCalls > 100 || len(q.receives) > 200 {
				t.Errorf("%d acks in %d calls, %d receives", q.count(" ack"), q.ackCalls, len(q.receives))
			}
			if took := time.Since(q.began); took > time.Second {
				t.Errorf("the worker has stopped after %v", took)
			}
			prefetches := false
			for _, r := range q.receives {
				prefetches = prefetches || r.Prefetch
				if r.Prefetch != (r.GetWaitMs() == 0) || int(r.MaxRecords) > 256+concurrency {
					t.Errorf("the request is %v", r)
				}
			}
			if !prefetches {
				t.Error("no call is marked as a prefetch")
			}
		})
	}
}

func TestPrefetchFollowsTheSpeedOfTheHandlerAndOfTheNetwork(t *testing.T) {
	for _, row := range []struct {
		aheadMax, expected int
		job, transfer      time.Duration
	}{
		{256, 256, 10 * time.Microsecond, 0},
		{256, 18, 10 * time.Millisecond, 0},
		{256, 0, speedWindow, 0},
		{0, 0, 0, 0},
		{256, 8, 0, transferMax / 8},
	} {
		p := prefetch{aheadMax: row.aheadMax}
		now := time.Now()
		var held, most int
		for range 1000 {
			for d := p.next(1, held, now); d.count > 0; d = p.next(1, held, now) {
				p.onAnswer(d, d.count, row.transfer*time.Duration(d.count))
				held += d.count
			}
			held--
			most = max(most, held)
			p.onDone(now)
			now = now.Add(row.job)
		}
		if most != row.expected {
			t.Errorf("%+v: %d jobs were held", row, most)
		}
	}
}

func TestIdleHandlersShareFewCalls(t *testing.T) {
	var together, oneByOne prefetch
	for idle := range 100 {
		together.next(100, 0, time.Time{})
		oneByOne.next(idle, 0, time.Time{})
	}
	if together.calls != 1 || oneByOne.calls != receivesMax {
		t.Errorf("found %d and %d calls", together.calls, oneByOne.calls)
	}
}

func TestUnstartedJobsReturnWhileAHandlerIsSlow(t *testing.T) {
	for _, row := range []struct {
		name   string
		config WorkerConfig
		within time.Duration
	}{
		{"waits", WorkerConfig{}, time.Second},
		{"waits", WorkerConfig{Lease: time.Second}, 750 * time.Millisecond},
		{"waits", WorkerConfig{Prefetch: NoPrefetch}, 0},
		{"stops", WorkerConfig{}, 0},
		{"closes", WorkerConfig{}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			q, client := startQueue(t, numbered(1000)...)
			ctx, stop := context.WithCancel(t.Context())
			err := client.Work(ctx, row.config, func(_ context.Context, job *Job) error {
				if q.count(" ack") < 50 && len(job.receipt) < 3 {
					return nil
				}
				defer stop()
				synctest.Wait()
				if row.name == "stops" {
					stop()
				} else if row.name == "closes" && client.Close(t.Context()) != nil {
					t.Error("Close has failed")
				}
				time.Sleep(row.within)
				synctest.Wait()
				back := q.count("back")
				if kept := 1000 - len(q.jobs) - q.count(" ack") - back; kept != 1 ||
					(back == 0) != (row.config.Prefetch == NoPrefetch) {
					t.Errorf("%+v: the worker keeps %d jobs, and has returned %d", row, kept, back)
				}
				return nil
			})
			if err != nil {
				t.Error(err)
			}
		})
	}
}

func TestAJobThatArrivesLateStartsOnlyWithANewLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q, client := startQueue(t, "lost", "kept")
		q.receiveTime, q.lost = 3*time.Second, []string{"lost"}
		workOn(t, client, WorkerConfig{Concurrency: 2, Lease: 2 * time.Second}, 1, succeed)
		q.expect(t, "3s ack kept")
	})
}

func TestOutcomesThatAreNotStoredAreLogged(t *testing.T) {
	for text, err := range map[string]error{
		"its outcome is not stored": status.Error(codes.Unavailable, "NO_LEADER: wait"),
		"the job may run twice":     nil,
	} {
		synctest.Test(t, func(t *testing.T) {
			q, client := startQueue(t, numbered(5)...)
			q.ackError, q.lost = err, numbered(5)
			workOn(t, client, WorkerConfig{}, 5, succeed)
			if strings.Count(q.log.String(), text) != 5 || time.Since(q.began) > stopTimeout+time.Second {
				t.Errorf("the log after %v:\n%s", time.Since(q.began), &q.log)
			}
		})
	}
}

func TestFailuresWithDifferentTextsDelayNoAcknowledgementAndDoNotPileUp(t *testing.T) {
	var o outbox
	for !o.isCongested() {
		if o.push(&Job{}, settlement{text: strconv.Itoa(o.count)}, time.Time{}); o.count > 100 {
			t.Fatal("the failures pile up")
		}
		o.next()
	}
	o.push(&Job{}, settlementOf(nil), time.Time{})
	if r := o.next(); r == nil || !r.isDone {
		t.Error("the acknowledgement waits")
	}
	o.push(&Job{}, settlementOf(nil), time.Time{})
	o.push(&Job{Record: Record{Partition: 1}}, settlementOf(nil), time.Time{})
	if r := o.next(); r == nil || r.partition != 1 {
		t.Error("a partition waits for another one")
	}
}
