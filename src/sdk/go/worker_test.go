package quipu

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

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
	q.mu.Lock()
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
	q.note("ack", request.Receipts[0])
	return &pb.AckResponse{}, nil
}

func (q *scriptedQueue) Nack(_ context.Context, request *pb.NackRequest) (*pb.NackResponse, error) {
	q.note("nack", request.Receipts[0], request.Postpone, request.Error)
	return &pb.NackResponse{}, nil
}

func (q *scriptedQueue) Extend(context.Context, *pb.ExtendRequest) (*pb.ExtendResponse, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.extendedAt = time.Since(q.began)
	return &pb.ExtendResponse{}, nil
}

func (q *scriptedQueue) note(words ...any) {
	q.mu.Lock()
	defer q.mu.Unlock()
	line := fmt.Sprintln(append([]any{time.Since(q.began)}, words...)...)
	q.outcomes = append(q.outcomes, strings.TrimSpace(line))
}

func (q *scriptedQueue) expect(t *testing.T, outcomes ...string) {
	t.Helper()
	if synctest.Wait(); !slices.Equal(q.outcomes, outcomes) {
		t.Errorf("found %q, expected %q", q.outcomes, outcomes)
	}
}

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
