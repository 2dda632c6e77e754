package quipu

import (
	"context"
	"time"

	pb "quipu/v1"
)

// LatestOption changes a setting of [Client.Latest].
type LatestOption func(*pb.FetchLatestRequest)

// InKeyPartition searches only the partitions in which the key's hash places it: see
// [ReaderConfig].
func InKeyPartition() LatestOption {
	return func(request *pb.FetchLatestRequest) { request.InKeyPartition = true }
}

// Latest returns the last record of a key, among all that were acknowledged before the call. The
// record is nil if the key has none, or if its last one is a tombstone. The position is that for
// [UnchangedSince], or for a reader of the key.
//
// Latest returns [ErrNotFound] only if the topic does not exist.
func (c *Client) Latest(
	ctx context.Context, topic string, key []byte, options ...LatestOption,
) (*Record, Position, error) {
	if key == nil {
		return nil, "", newError(ErrInvalidArgument, "Latest needs a key, not nil")
	}
	request := &pb.FetchLatestRequest{Topic: topic, Key: key}
	for _, option := range options {
		option(request)
	}
	found, err := pb.NewLogServiceClient(c).FetchLatest(ctx, request)
	stored := found.GetRecord()
	if stored == nil {
		return nil, positionOf(found.GetPosition()), err
	}
	return &Record{
		Key:       stored.Key,
		Value:     stored.Value,
		Headers:   headersOf(stored.Headers),
		EventTime: eventTimeOf(stored.EventTimeMs),
		Topic:     topic,
		Partition: int(found.Partition),
		Offset:    int64(stored.Offset),
		Time:      time.UnixMilli(stored.AppendTimeMs),
	}, positionOf(found.Position), nil
}
