package quipu

import (
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quipu/v1"
)

// ReaderConfig selects records of a topic.
type ReaderConfig struct {
	// Topic is the name of the topic.
	Topic string
	// Start is the first record of each partition. The default is [Earliest] for Replay, and
	// [Latest] for Follow. To continue an earlier read, use [AtPosition].
	Start Place
	// Key selects the records with this key. The node still scans all records. Nil means all.
	Key []byte
	// End is where Replay stops, exclusive. The default is [Latest], which includes all records
	// that were stored before the call. It must be the zero value for Follow.
	End Place
	// Partitions are the partitions to read. Empty means all.
	Partitions []int
	// ReuseRecords lets each iteration overwrite the previous record: see [ConsumerConfig].
	ReuseRecords bool
}

// Reader reads a topic without a group. The records of each partition are in order. A Reader is not
// safe for concurrent use, and holds no resources outside of its loop.
type Reader struct {
	client *Client
	ctx    context.Context
	reuses bool
	// request is that of the next stream.
	request *pb.ConsumeAssign
	// isExact is true if the reader began at a position, so that any gap in its history is an
	// error.
	isExact bool
	// position is the position before current, or after all returned records if current is nil.
	position *pb.Position
	current  *chunk
	// returned is the number of records of current that the loop has received.
	returned int
	// ends has the end offset of each partition. It is empty before the first response.
	ends     map[uint32]uint64
	activeAt time.Time
	pauses   *retries
	err      error
}

// Replay returns a reader of stored records. Its loop is complete if it ends without an error.
//
// The loop reports all errors, and each is final: [ErrNotFound] if the topic or a start offset does
// not exist, or if records were deleted before they were read; [ErrStalePosition] if the topic
// cannot continue the start position; [ErrUnavailable] after the client's timeout; or the context's
// error.
func (c *Client) Replay(ctx context.Context, config ReaderConfig) *Reader {
	return c.newReader(ctx, config, true)
}

// Follow is like [Client.Replay], but the loop waits for new records, even while the cluster is
// unavailable. When the context ends or the client is closed, the loop ends without an error.
//
// Follow resolves the start offsets before it returns, so by default the loop receives every record
// sent after the call.
func (c *Client) Follow(ctx context.Context, config ReaderConfig) *Reader {
	r := c.newReader(ctx, config, false)
	if r.err == nil {
		r.err = r.read(nil)
	}
	return r
}

func (c *Client) newReader(ctx context.Context, config ReaderConfig, hasEnd bool) *Reader {
	r := &Reader{
		client:   c,
		ctx:      ctx,
		reuses:   config.ReuseRecords,
		position: &pb.Position{},
		ends:     map[uint32]uint64{},
		pauses:   c.newRetries("reading " + config.Topic),
	}
	r.request, r.err = newAssign(config, hasEnd)
	if r.isExact = r.request.GetPosition() != nil; r.isExact {
		r.position = proto.CloneOf(r.request.Position)
	}
	if r.position.Offsets == nil {
		r.position.Offsets = map[uint32]uint64{}
	}
	return r
}

func newAssign(config ReaderConfig, hasEnd bool) (assign *pb.ConsumeAssign, err error) {
	assign = &pb.ConsumeAssign{
		Topic:          config.Topic,
		Key:            config.Key,
		StoredBatches:  true,
		Decompress:     true,
		AcceptedCodecs: acceptedCodecs,
	}
	start := Latest()
	if hasEnd {
		start = Earliest()
		if assign.End, err = config.End.or(Latest()); err != nil {
			return nil, err
		}
	} else if config.End != (Place{}) {
		return nil, newError(ErrInvalidArgument, "Follow has no end: use Replay")
	}
	if assign.Position = config.Start.position; assign.Position == nil {
		if assign.Start, err = config.Start.or(start); err != nil {
			return nil, err
		}
	}
	for _, partition := range config.Partitions {
		if err := checkPartition(partition); err != nil {
			return nil, err
		}
		assign.Partitions = append(assign.Partitions, &pb.PartitionStart{Partition: uint32(partition)})
	}
	return assign, nil
}

// Records returns an iterator over the records. The record is nil if there is an error. After break
// or return, another loop continues with the next record.
func (r *Reader) Records() iter.Seq2[*Record, error] {
	return func(yield func(*Record, error) bool) {
		if r.err == nil {
			r.err = r.read(yield)
		}
		yieldError(r.client, yield, r.err)
	}
}

// Position returns the position after the returned records, for [AtPosition] and [UnchangedSince].
//
// Inside the loop, it includes the current record, so call it after you have applied that record.
// To share it with other goroutines, store it together with the state that it describes.
func (r *Reader) Position() Position {
	r.notePosition()
	return positionOf(r.position)
}

func (r *Reader) notePosition() {
	if c := r.current; c != nil && r.returned == c.count {
		r.position.Offsets[uint32(c.partition)] = c.nextOffset
	} else if c != nil && r.returned > 0 {
		r.position.Offsets[uint32(c.partition)] = uint64(c.records[r.returned].Offset)
	}
}

// read passes records to yield, until yield returns false. Without yield, it returns as soon as the
// start offsets are fixed.
func (r *Reader) read(yield func(*Record, error) bool) error {
	c := r.client
	if c.running.Err() != nil {
		return errClientClosed
	}
	ctx, cancel := c.whileRunning(r.ctx)
	defer cancel()
	hasEnd := r.request.End != nil
	r.activeAt = time.Now()
	for {
		err := r.readStream(ctx, yield)
		switch {
		case err == nil || ctx.Err() != nil && !hasEnd:
			return nil
		case r.ctx.Err() != nil:
			return r.ctx.Err()
		case ctx.Err() != nil:
			return errClientClosed
		case !r.pauses.mayRetry(err):
			return err
		case (hasEnd || len(r.ends) == 0) && time.Since(r.activeAt) > c.config.timeout:
			return c.giveUp(ctx, r.pauses.what, err, false)
		}
		r.pauses.wait(ctx, err)
	}
}

// prepareToResume changes the request to continue at the position. It returns false if nothing is
// left to read.
func (r *Reader) prepareToResume() bool {
	// Partitions that were added meanwhile begin at their first records.
	r.request.Position, r.request.Start = proto.CloneOf(r.position), nil
	r.request.AllowGaps = !r.isExact
	if r.request.End == nil {
		return true
	}
	r.request.Partitions = nil
	for partition, end := range r.ends {
		if r.position.Offsets[partition] < end {
			rest := &pb.PartitionStart{Partition: partition, End: offsetSpec(end)}
			r.request.Partitions = append(r.request.Partitions, rest)
		}
	}
	return len(r.request.Partitions) > 0
}

// readStream reads one stream. It returns nil at the end of the records, or if yield returns false.
func (r *Reader) readStream(ctx context.Context, yield func(*Record, error) bool) error {
	if len(r.ends) > 0 && !r.prepareToResume() {
		return nil
	}
	first := &pb.ConsumeRequest{Message: &pb.ConsumeRequest_Assign{Assign: r.request}}
	s, err := r.client.openStream(ctx, first, r.reuses)
	if err != nil {
		return err
	}
	defer s.cancel()
	for {
		response, err := s.receive()
		if response == nil {
			return err
		}
		if assigned := response.GetAssigned(); assigned != nil {
			r.noteAssignments(assigned.Assignments)
			if yield == nil {
				return nil
			}
			continue
		}
		if gap := response.GetGap(); gap != nil {
			if err := r.passGap(gapOf(r.request.Topic, int(gap.AssignmentId), gap)); err != nil {
				return err
			}
		}
		for _, c := range response.chunks {
			if continues, err := r.yieldChunk(ctx, c, yield); !continues {
				return err
			}
		}
		r.activeAt = time.Now()
		r.pauses.reset()
	}
}

func (r *Reader) yieldChunk(
	ctx context.Context, c *chunk, yield func(*Record, error) bool,
) (continues bool, err error) {
	if err := c.decode(nil); err != nil {
		return false, err
	}
	r.current, r.returned = c, 0
	defer func() {
		r.notePosition()
		r.current = nil
		c.free()
	}()
	for i := range c.records {
		if ctx.Err() != nil {
			return false, ctx.Err()
		}
		r.returned++
		if !yield(&c.records[i], nil) {
			// The application may still use the record at which it has left the loop.
			c.reuses = false
			return false, nil
		}
	}
	return true, nil
}

func (r *Reader) noteAssignments(assignments []*pb.Assignment) {
	for _, assignment := range assignments {
		r.position.TopicId, r.position.Key = assignment.TopicId, r.request.Key
		r.position.ReadingSinceMs = assignment.ReadingSinceMs
		r.position.Offsets[assignment.Partition] = assignment.NextOffset
		r.ends[assignment.Partition] = assignment.GetEndOffset()
	}
}

func (r *Reader) passGap(gap *Gap) error {
	if !gap.IsSkip {
		return &Error{Kind: ErrNotFound, Reason: "OFFSET_OUT_OF_RANGE", Message: gap.String()}
	}
	r.client.log.Warn("quipu: " + gap.String())
	r.position.IncludesLostRecords = r.position.IncludesLostRecords || gap.FollowsLostRecords
	r.position.Offsets[uint32(gap.Partition)] = uint64(gap.To)
	return nil
}
