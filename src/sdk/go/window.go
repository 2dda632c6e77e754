package quipu

import (
	"context"
	"slices"
	"sync"
	"time"
)

const (
	windowBytesMin = 64 << 10
	windowBytesMax = 64 << 20
	// windowTarget is the time within which requests should be answered.
	windowTarget = time.Second
	// countsFor is the time after which a request no longer counts. It probably waits for a leader,
	// and must not hold up the other partitions.
	countsFor = 5 * time.Second
)

// window limits the bytes that a client has in flight to what its network carries in about a
// second. Without a limit, a slow network would queue the whole buffers of all producers, and the
// client would take a busy connection for a dead one.
type window struct {
	mu       sync.Mutex
	bytesMax int
	// waiting has the requests that wait for room, oldest first.
	waiting, sent []*upload
}

// upload is a request with records.
type upload struct {
	bytes int
	// loadBytes are the bytes in flight after it was sent, all of which its response waits for.
	loadBytes int
	// limitBytes is the limit at the time when it was sent.
	limitBytes int
	sentAt     time.Time
	admitted   chan struct{}
}

// limit returns the bytes that the network is known to carry in about a second.
func (w *window) limit() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.bytesMax
}

// acquire waits for room. The caller passes the result to release, even if the context has ended.
func (w *window) acquire(ctx context.Context, bytes int) *upload {
	u := &upload{bytes: bytes, admitted: make(chan struct{})}
	w.mu.Lock()
	// A small request adds no delay, and its caller may wait for it.
	if bytes <= windowBytesMin/8 {
		w.send(u)
	} else {
		w.waiting = append(w.waiting, u)
	}
	w.mu.Unlock()
	for {
		w.admit()
		select {
		case <-u.admitted:
			return u
		case <-ctx.Done():
			return u
		case <-time.After(windowTarget):
		}
	}
}

// release adapts the limit to the time that a request has taken. The limit at most doubles.
func (w *window) release(u *upload, isAnswered bool) {
	defer w.admit()
	w.mu.Lock()
	defer w.mu.Unlock()
	isSame := func(other *upload) bool { return other == u }
	w.waiting = slices.DeleteFunc(w.waiting, isSame)
	w.sent = slices.DeleteFunc(w.sent, isSame)
	if u.sentAt.IsZero() {
		return
	}
	took := time.Since(u.sentAt)
	// The only call of a single partition fills half of the window, so doubling the limit takes
	// four times its load.
	carried := int(float64(u.loadBytes) * float64(windowTarget) / float64(max(took, windowTarget/4)))
	carried = min(max(carried, windowBytesMin), windowBytesMax)
	if took > windowTarget {
		w.bytesMax = min(w.bytesMax, carried)
	} else if isAnswered {
		w.bytesMax = max(w.bytesMax, min(carried, 2*u.limitBytes))
	}
}

func (w *window) admit() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for len(w.waiting) > 0 && w.load() < w.bytesMax {
		w.send(w.waiting[0])
		w.waiting = w.waiting[1:]
	}
}

func (w *window) send(u *upload) {
	u.loadBytes, u.sentAt = w.load()+u.bytes, time.Now()
	u.limitBytes = w.bytesMax
	w.sent = append(w.sent, u)
	close(u.admitted)
}

func (w *window) load() (bytes int) {
	oldest := time.Now().Add(-countsFor)
	for _, u := range w.sent {
		if u.sentAt.After(oldest) {
			bytes += u.bytes
		}
	}
	return bytes
}
