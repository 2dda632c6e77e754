package quipu

import (
	"context"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "quipu/v1"
)

func TestABacklogPausesOnlyItsTopicAndResumesWithTheUnservedPartitions(t *testing.T) {
	const quiet, served = 100, 17
	assigned := map[uint64]*partition{quiet: {assignment: &pb.Assignment{Topic: "quiet"}}}
	for id := range uint64(quiet) {
		assigned[id] = &partition{assignment: &pb.Assignment{Topic: "backlog"}, isStarted: true}
	}
	var b buffer
	var arrivals []uint64
	for id := range uint64(served) {
		b.add(assigned[id], &chunk{records: make([]Record, 1), count: 1, bytes: 1 << 20})
		arrivals = append(arrivals, id)
	}
	var f flow
	paused := f.regulate(time.Time{}, assigned, &b, 1)[0].GetPause().GetAssignmentIds()
	if len(paused) != quiet || slices.Contains(paused, quiet) {
		t.Fatalf("paused %v, expected all assignments below %d", paused, quiet)
	}
	b.take(1)
	resumed := f.regulate(time.Time{}, assigned, &b, 1)[0].GetResume().GetAssignmentIds()
	if len(resumed) != quiet || !slices.Equal(resumed[quiet-served:], arrivals) {
		t.Fatalf("resumed %v, expected all paused assignments, ending with %v", resumed, arrivals)
	}
}

// slowConn receives 32 KiB per second.
type slowConn struct{ net.Conn }

func (c slowConn) Read(buffer []byte) (int, error) {
	n, err := c.Conn.Read(buffer[:min(len(buffer), 4<<10)])
	time.Sleep(time.Duration(n) * time.Second / (32 << 10))
	return n, err
}

func TestAMemberWaitsForAMessageThatTakesLongerThanItsLease(t *testing.T) {
	withSlowLink := func(c *config) {
		dial := c.dialer
		c.dialer = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dial(ctx, network, address)
			return slowConn{conn}, err
		}
	}
	synctest.Test(t, func(t *testing.T) {
		replay(t, []byte(`{"steps": [
			{"do": "assign", "partition": 0},
			{"do": "append", "partition": 0, "records": [0, 1]},
			{"do": "take", "records": {"0": [0, 1]}},
			{"do": "stop"},
			{"do": "expect_committed", "offsets": {"0": 2}}
		]}`), make([]byte, 400<<10), withSlowLink)
		// The last read of the connection sleeps, too.
		defer time.Sleep(time.Second)
	})
}

func TestBytesKeepAStreamButNeitherAllowDeliveriesNorExcuseAFreeze(t *testing.T) {
	began := time.Now()
	after := func(seconds int) time.Time { return began.Add(time.Duration(seconds) * time.Second) }
	l := newLease(began, 4*time.Second)
	l.noteBytes(after(8), 1<<20)
	if l.hasEnded(after(15)) || l.allowsDelivery(after(15)) {
		t.Error("during a slow message, the member must keep the stream and deliver nothing")
	}
	l.noteBytes(after(16), 1<<20+100)
	if !l.hasEnded(after(19)) {
		t.Error("pings have renewed the lease")
	}
	m := membership{isOpen: true, lease: newLease(began, 4*time.Second)}
	if m.onTimer(after(11), 1<<20); m.isOpen {
		t.Error("bytes that have arrived during a freeze have renewed the lease")
	}
}
