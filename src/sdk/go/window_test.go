package quipu

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "quipu/v1"
)

// scriptedLink accepts records behind a network with a round trip of 100 ms.
type scriptedLink struct {
	pb.UnimplementedLogServiceServer
	bytesPerSecond int

	mu      sync.Mutex
	freeAt  time.Time
	calls   int
	longest time.Duration
}

func (*scriptedLink) InitProducer(
	context.Context, *pb.InitProducerRequest,
) (*pb.InitProducerResponse, error) {
	return &pb.InitProducerResponse{}, nil
}

func (l *scriptedLink) Produce(
	_ context.Context, r *pb.ProduceRequest,
) (*pb.ProduceResponse, error) {
	l.mu.Lock()
	transfer := time.Duration(proto.Size(r)) * time.Second / time.Duration(l.bytesPerSecond)
	wait := max(time.Until(l.freeAt), 0) + transfer
	l.freeAt, l.longest = time.Now().Add(wait), max(l.longest, wait)
	l.calls++
	l.mu.Unlock()
	time.Sleep(wait + 100*time.Millisecond)
	return &pb.ProduceResponse{}, nil
}

// upload sends 8 MB in values of 1,000 bytes. randomBytes says how much of a value is random.
func (l *scriptedLink) upload(t *testing.T, compress bool, lanes int, randomBytes func(int) int) {
	synctest.Test(t, func(t *testing.T) {
		server := grpc.NewServer()
		pb.RegisterLogServiceServer(server, l)
		config := ProducerConfig{Topic: "orders", Compress: compress}
		producer, err := connectInMemory(t, server).NewProducer(t.Context(), config)
		if err != nil {
			t.Fatal(err)
		}
		random := rand.NewChaCha8([32]byte{})
		for number := range 8000 {
			value := make([]byte, 1000)
			random.Read(value[:randomBytes(number)])
			if _, err := producer.SendTo(t.Context(), number%lanes, Record{Value: value}); err != nil {
				t.Fatal(err)
			}
		}
		if err := producer.Close(t.Context()); err != nil {
			t.Fatal(err)
		}
	})
}

func TestTheWindowGrowsWithOnePartitionAndWithCompression(t *testing.T) {
	for _, randomBytes := range []int{1000, 100, 5, 0} {
		link := scriptedLink{bytesPerSecond: 100e6}
		link.upload(t, randomBytes < 1000, 1, func(int) int { return randomBytes })
		if link.calls > 25 {
			t.Errorf("%d random bytes: %d calls", randomBytes, link.calls)
		}
	}
}

func TestTheWindowProtectsASlowLinkEvenIfRecordsStopShrinking(t *testing.T) {
	// The calls of several lanes reach the link in any order. One that overtakes the others is
	// answered early and doubles the window once, which may then hold two seconds and a call more.
	for lanes, limit := range map[int]time.Duration{1: 2 * windowTarget, 16: countsFor} {
		for _, compress := range []bool{false, true} {
			link := scriptedLink{bytesPerSecond: 250e3}
			link.upload(t, compress, lanes, func(number int) int { return 50 + number/4000*700 })
			if link.longest > limit {
				t.Errorf("%d lanes, compress %v: a call has waited for %v", lanes, compress, link.longest)
			}
		}
	}
}
