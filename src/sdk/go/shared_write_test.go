package quipu

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "quipu/v1"
)

// scriptedWrites stores each numbered transaction once.
type scriptedWrites struct {
	pb.UnimplementedTransactionServiceServer
	// fault is the answer to each call with the job "7". Only a refusal stores nothing.
	fault error

	mu     sync.Mutex
	calls  int
	stored map[string][]*pb.LogRecord
}

func (s *scriptedWrites) Write(_ context.Context, r *pb.WriteRequest) (*pb.WriteResponse, error) {
	time.Sleep(5 * time.Millisecond)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calls++
	var err error
	if slices.ContainsFunc(r.Acks, func(ack *pb.AckRequest) bool { return ack.Receipts[0] == "7" }) {
		err = s.fault
	}
	if status.Code(err) != codes.FailedPrecondition {
		s.stored[fmt.Sprint(r.Writer, "/", r.Number)] = r.Records[0].Batch.Records
	}
	return &pb.WriteResponse{}, err
}

func TestTransactionsShareCallsAndEachKeepsItsOwnOutcome(t *testing.T) {
	for name, fault := range map[string]error{
		"none":      nil,
		"cancelled": nil,
		"refused":   status.Error(codes.FailedPrecondition, "LEASE_LOST: another worker has the job"),
		"unknown":   status.Error(codes.Unavailable, "OUTCOME_UNKNOWN: no answer"),
	} {
		synctest.Test(t, func(t *testing.T) {
			node := &scriptedWrites{fault: fault, stored: map[string][]*pb.LogRecord{}}
			server := grpc.NewServer()
			pb.RegisterTransactionServiceServer(server, node)
			client := connectInMemory(t, server)
			writes := &sharedWrites{client: client}
			results := make([]error, 16)
			var running sync.WaitGroup
			for i, receipt := range numbered(16) {
				running.Go(func() {
					ctx, cancel := context.WithCancel(t.Context())
					defer cancel()
					if name == "cancelled" && (i == 7 || i == 8) {
						// One gives up before the shared call, and one during it.
						time.AfterFunc(ms(2+5*(i-7)), cancel)
					}
					job := &Job{receipt: receipt, writes: writes}
					results[i] = client.Transact(ctx, func(tx *Tx) error {
						tx.Send("results", Record{Value: []byte{byte(i)}})
						tx.Ack(job)
						return nil
					})
					if job.isFinished.Load() != (results[i] == nil) {
						t.Errorf("%s: job %d has the wrong state after %v", name, i, results[i])
					}
				})
				synctest.Wait()
			}
			running.Wait()
			copies := make([]int, 16)
			for _, records := range node.stored {
				for _, record := range records {
					copies[record.Value[0]]++
				}
			}
			for i, err := range results {
				var expected error
				expectedCopies := 1
				switch {
				case name == "refused" && i == 7:
					expected, expectedCopies = ErrConflict, 0
				case name == "cancelled" && i == 7:
					expected, expectedCopies = context.Canceled, 0
				case name == "cancelled" && i == 8, name == "unknown" && i > 0:
					expected = ErrOutcomeUnknown
				}
				if !errors.Is(err, expected) || copies[i] != expectedCopies {
					t.Errorf("%s: job %d is stored %d times after %v", name, i, copies[i], err)
				}
			}
			if fault == nil && node.calls != 2 {
				t.Errorf("%s: %d calls", name, node.calls)
			}
		})
	}
}

func TestTwoTransactionsOfOneJobNeverShareACall(t *testing.T) {
	client := &Client{}
	pending := changes{jobs: []*Job{{writes: &sharedWrites{client: client}}}}
	if pending.claimForSharing(&Client{}) || !pending.claimForSharing(client) ||
		pending.claimForSharing(client) {
		t.Error("only the first transaction on the worker's own client may share a call")
	}
}
