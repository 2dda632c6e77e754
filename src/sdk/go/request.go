package quipu

import (
	"context"
	"crypto/rand"
	mathrand "math/rand/v2"
	"strconv"
	"strings"
	"sync"
)

// A request is a record with two headers. One names the topic and the partition for the replies,
// and the other identifies the request. A service stores its reply there, with the same id. The
// libraries of all languages use these headers.
const (
	replyTo       = "reply-to"
	correlationID = "correlation-id"
)

// Request stores a request in a topic, and returns the first reply. A service answers with
// [Client.Reply]. The topic for the replies must exist, and clients can share it.
//
// Request returns [ErrNoReply] if no reply arrives before the deadline of the context, or within
// the client's timeout if the context has no deadline. A service may still receive the request.
func (c *Client) Request(
	ctx context.Context, topic, replyTopic string, request Record,
) (Record, error) {
	replies, err := c.Gather(ctx, topic, replyTopic, request, 1)
	if err != nil {
		return Record{}, err
	}
	if len(replies) == 0 {
		message := "no service has replied in time to a request in " + topic
		return Record{}, &Error{Kind: ErrNoReply, Message: message, cause: context.DeadlineExceeded}
	}
	return replies[0], nil
}

// Gather is like [Client.Request], but waits for count replies. It returns fewer on timeout.
func (c *Client) Gather(
	ctx context.Context, topic, replyTopic string, request Record, count int,
) ([]Record, error) {
	if count < 1 {
		return nil, newError(ErrInvalidArgument, "count must be 1 or above, not %d", count)
	}
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.config.timeout)
		defer cancel()
	}
	box, err := c.inbox(ctx, replyTopic)
	if err != nil {
		return nil, err
	}
	id := rand.Text()
	pending := &pendingRequest{count: count, complete: make(chan struct{})}
	box.mu.Lock()
	box.pending[id] = pending
	box.mu.Unlock()
	request.Headers.Set(replyTo, box.address)
	request.Headers.Set(correlationID, id)
	if _, err = c.Send(ctx, topic, request); err == nil {
		select {
		case <-pending.complete:
		case <-box.ended:
			err = box.err
		case <-ctx.Done():
			if ctx.Err() == context.Canceled {
				err = ctx.Err()
			}
		}
	}
	box.mu.Lock()
	defer box.mu.Unlock()
	delete(box.pending, id)
	return pending.replies, err
}

// Reply stores the reply to a request. It returns [ErrInvalidArgument] if the record is not a
// request.
func (c *Client) Reply(ctx context.Context, request, reply Record) error {
	topic, number, _ := strings.Cut(request.Headers.Get(replyTo), "/")
	partition, err := strconv.ParseUint(number, 10, 31)
	if err != nil || request.Headers.Get(correlationID) == "" {
		return newError(ErrInvalidArgument,
			"the record is no request: it lacks reply-to or correlation-id")
	}
	reply.Headers.Set(correlationID, request.Headers.Get(correlationID))
	_, err = c.Send(ctx, topic, reply, InPartition(int(partition)))
	return err
}

// inbox reads one partition of a topic, and gives each reply to its request.
type inbox struct {
	// started is closed when address is set and no later reply can be missed. ended is closed when
	// err is set.
	started, ended chan struct{}
	address        string
	err            error

	mu      sync.Mutex
	pending map[string]*pendingRequest
}

type pendingRequest struct {
	count    int
	replies  []Record
	complete chan struct{}
}

// inbox returns the reader of the replies in a topic, after it has started.
func (c *Client) inbox(ctx context.Context, topic string) (*inbox, error) {
	c.mu.Lock()
	box := c.inboxes[topic]
	if box == nil && c.running.Err() == nil {
		box = &inbox{
			started: make(chan struct{}),
			ended:   make(chan struct{}),
			pending: map[string]*pendingRequest{},
		}
		c.inboxes[topic] = box
		c.tasks.Go(func() { c.runInbox(box, topic) })
	}
	c.mu.Unlock()
	if box == nil {
		return nil, errClientClosed
	}
	select {
	case <-box.started:
		return box, nil
	case <-box.ended:
		return nil, box.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (c *Client) runInbox(box *inbox, topic string) {
	err := c.readInbox(box, topic)
	if c.running.Err() != nil {
		err = errClientClosed
	}
	c.mu.Lock()
	delete(c.inboxes, topic)
	c.mu.Unlock()
	box.err = err
	close(box.ended)
}

func (c *Client) readInbox(box *inbox, topic string) error {
	count, err := c.partitionCount(c.running, topic)
	if err != nil {
		return err
	}
	partition := mathrand.N(count)
	box.address = topic + "/" + strconv.Itoa(partition)
	replies := c.Follow(c.running, ReaderConfig{Topic: topic, Partitions: []int{partition}})
	if replies.err != nil {
		return replies.err
	}
	close(box.started)
	return replies.readRecords(box.deliver)
}

func (box *inbox) deliver(reply *Record, _ error) bool {
	box.mu.Lock()
	defer box.mu.Unlock()
	// Other clients can share the topic, and a reply can come too late.
	pending := box.pending[reply.Headers.Get(correlationID)]
	if pending != nil && len(pending.replies) < pending.count {
		pending.replies = append(pending.replies, *reply)
		if len(pending.replies) == pending.count {
			close(pending.complete)
		}
	}
	return true
}
