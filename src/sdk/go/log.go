package quipu

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

const (
	// logQueueMax is the number of messages that can wait for a slow handler.
	logQueueMax = 1000
	// logFlushTimeout limits the wait for a slow handler at the end of a loop or of the client.
	logFlushTimeout = 2 * time.Second
)

// logQueue passes the library's messages to the application's handler, in a goroutine of its own.
// That handler may send its messages to Quipu. If the library called it directly, a producer could
// wait for itself.
type logQueue struct {
	mu      sync.Mutex
	waiting []func()
	dropped int
	// drained is closed when the goroutine ends. It is nil while none runs.
	drained chan struct{}
}

// queuedHandler is a handler whose messages go through a queue.
type queuedHandler struct {
	slog.Handler
	queue *logQueue
}

func (h queuedHandler) WithAttrs(attributes []slog.Attr) slog.Handler {
	return queuedHandler{h.Handler.WithAttrs(attributes), h.queue}
}

func (h queuedHandler) WithGroup(name string) slog.Handler {
	return queuedHandler{h.Handler.WithGroup(name), h.queue}
}

func (h queuedHandler) Handle(ctx context.Context, record slog.Record) error {
	q := h.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.waiting) >= logQueueMax {
		q.dropped++
		return nil
	}
	record = record.Clone()
	if q.dropped > 0 {
		record.Add("dropped_messages", q.dropped)
		q.dropped = 0
	}
	// A Logger also ignores the error of its handler.
	q.waiting = append(q.waiting, func() { _ = h.Handler.Handle(context.WithoutCancel(ctx), record) })
	if q.drained == nil {
		q.drained = make(chan struct{})
		go q.drain()
	}
	return nil
}

func (q *logQueue) drain() {
	for {
		q.mu.Lock()
		if len(q.waiting) == 0 {
			close(q.drained)
			q.waiting, q.drained = nil, nil
			q.mu.Unlock()
			return
		}
		handle := q.waiting[0]
		q.waiting = q.waiting[1:]
		q.mu.Unlock()
		handle()
	}
}

// flush waits for the queued messages, because the program may be about to exit.
func (q *logQueue) flush() {
	q.mu.Lock()
	drained := q.drained
	q.mu.Unlock()
	if drained != nil {
		select {
		case <-drained:
		case <-time.After(logFlushTimeout):
		}
	}
}
