package quipu

import "time"

const (
	// progressBytesMin distinguishes the transfer of a message from pings and health checks.
	progressBytesMin = 4 << 10
	// messageTimeout limits the transfer of one message. It allows for the largest record on the
	// slowest network.
	messageTimeout = 5 * time.Minute
)

// lease decides whether a member can still trust its stream. No clock, no I/O. The zero value is
// the lease of a member that has not joined, and never ends.
//
// If no message has arrived for the length of the lease, other members may have the partitions. But
// on a slow network, a single message can take that long. The member therefore only suspends its
// deliveries, and keeps the stream for as long as it sees bytes arrive. A frozen process sees none.
type lease struct {
	length time.Duration
	// heardAt is the time of the last message, and aliveAt that of the last message or bytes.
	heardAt, aliveAt time.Time
	// checkAt is the time for the next call of noteBytes, and bytes is the count of the last one.
	checkAt time.Time
	bytes   uint64
}

func newLease(now time.Time, heartbeatInterval time.Duration) lease {
	return lease{length: heartbeatInterval * 5 / 2, heardAt: now, aliveAt: now, checkAt: now}
}

func (l *lease) noteMessage(now time.Time) { l.heardAt, l.aliveAt = now, now }

// noteBytes notes how many bytes the client has ever received from the node, on all its streams.
func (l *lease) noteBytes(now time.Time, bytes uint64) {
	if bytes >= l.bytes+progressBytesMin && now.Sub(l.heardAt) < messageTimeout {
		l.aliveAt = now
	}
	l.bytes, l.checkAt = bytes, now.Add(max(l.length/4, turn))
}

func (l *lease) allowsDelivery(now time.Time) bool { return now.Sub(l.heardAt) <= l.length }

func (l *lease) hasEnded(now time.Time) bool {
	return l.length > 0 && now.Sub(l.aliveAt) > l.length
}
