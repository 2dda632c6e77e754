package quipu

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	pb "quipu/v1"
)

// TopicConfig describes a new topic.
type TopicConfig struct {
	// Name consists of 1 to 249 of the characters A-Z a-z 0-9 . _ -
	Name string
	// Partitions is the number of partitions. 0 means the default of the node, usually 1.
	Partitions int
	// Replicas is the number of copies. 0 means 3, or 1 in a smaller cluster.
	Replicas int
	// Settings are additional settings, for example "retention.ms": "7days".
	Settings map[string]string
	// ExistOK accepts an existing topic. That topic keeps its partitions and settings.
	ExistOK bool
}

// CreateTopic creates a topic. It returns [ErrAlreadyExists] if the topic exists.
func (c *Client) CreateTopic(ctx context.Context, config TopicConfig) error {
	if !isUint32(int64(config.Partitions)) || !isUint32(int64(config.Replicas)) {
		return newError(ErrInvalidArgument, "cannot create %d partitions with %d replicas",
			config.Partitions, config.Replicas)
	}
	request := &pb.CreateTopicRequest{
		Name:              config.Name,
		PartitionCount:    uint32(config.Partitions),
		ReplicationFactor: uint32(config.Replicas),
		Config:            config.Settings,
	}
	_, err := c.create(
		ctx, pb.TopicService_CreateTopic_FullMethodName, request, &pb.CreateTopicResponse{},
		config.ExistOK,
	)
	// A user who may only use the topic runs the same program.
	if config.ExistOK && errors.Is(err, ErrPermissionDenied) {
		if _, missing := c.partitionCount(ctx, config.Name); missing == nil {
			return nil
		}
	}
	return err
}

// GroupConfig describes a new consumer group.
type GroupConfig struct {
	// Name consists of 1 to 249 of the characters A-Z a-z 0-9 . _ -
	Name string
	// Topics are the topics that the group reads. A * in a name matches any text.
	Topics []string
	// Start is where reading begins. The default is [Earliest].
	Start Place
	// Filter is a condition for the records of the group, for example "region = 'eu'". Optional.
	Filter string
	// SessionTimeout is the time after which an unresponsive member loses its partitions. 0 means
	// 30 seconds.
	SessionTimeout time.Duration
	// ExistOK accepts an existing group. That group keeps its topics and settings.
	ExistOK bool
}

// CreateGroup creates a consumer group. [Client.Consume] also creates one, with default settings.
//
// CreateGroup returns [ErrAlreadyExists] if the group exists, and [ErrNotFound] if a topic does
// not. With ExistOK, it returns [ErrConflict] if the existing group is a queue.
func (c *Client) CreateGroup(ctx context.Context, config GroupConfig) error {
	if !isUint32(config.SessionTimeout.Milliseconds()) {
		return newError(ErrInvalidArgument, "SessionTimeout must be 2s to 1h, not %v",
			config.SessionTimeout)
	}
	request := &pb.CreateGroupRequest{
		Name:             config.Name,
		Topics:           config.Topics,
		Filter:           config.Filter,
		SessionTimeoutMs: uint32(config.SessionTimeout.Milliseconds()),
	}
	return c.createGroup(ctx, request, config.Start, config.ExistOK)
}

// QueueConfig describes a new queue.
type QueueConfig struct {
	// Name consists of 1 to 249 of the characters A-Z a-z 0-9 . _ -
	Name string
	// Topics are the topics that the queue reads, highest priority first.
	Topics []string
	// Start is where reading begins. The default is [Earliest].
	Start Place
	// Keyed delivers records with the same key one at a time, in order.
	Keyed bool
	// MaxAttempts is the number of failures after which a job becomes a dead letter. 0 means 20.
	MaxAttempts int
	// Filter is a condition for the records of the queue, for example "region = 'eu'". Optional.
	Filter string
	// ExistOK accepts an existing queue with the same topics. That queue keeps its settings.
	ExistOK bool
}

// CreateQueue creates a queue, which delivers each record of its topics to one worker: see
// [Client.Work]. It returns the errors of [Client.CreateGroup].
func (c *Client) CreateQueue(ctx context.Context, config QueueConfig) error {
	if !isUint32(int64(config.MaxAttempts)) {
		return newError(ErrInvalidArgument, "MaxAttempts must be 0 to 1000, not %d", config.MaxAttempts)
	}
	request := &pb.CreateGroupRequest{
		Name:        config.Name,
		Topics:      config.Topics,
		Filter:      config.Filter,
		Mode:        pb.GroupMode_GROUP_MODE_QUEUE,
		MaxAttempts: uint32(config.MaxAttempts),
	}
	if config.Keyed {
		request.Mode = pb.GroupMode_GROUP_MODE_KEYED_QUEUE
	}
	return c.createGroup(ctx, request, config.Start, config.ExistOK)
}

func (c *Client) createGroup(
	ctx context.Context, request *pb.CreateGroupRequest, start Place, existOK bool,
) (err error) {
	if request.Start, err = start.or(Earliest()); err != nil {
		return err
	}
	isNew, err := c.create(
		ctx, pb.GroupService_CreateGroup_FullMethodName, request, &pb.CreateGroupResponse{},
		existOK,
	)
	// A user who may only use the group runs the same program.
	if existOK && errors.Is(err, ErrPermissionDenied) && c.checkGroup(ctx, request) == nil {
		return nil
	}
	if err != nil || isNew {
		return err
	}
	return c.checkGroup(ctx, request)
}

// create makes a call that creates a topic or a group. It returns false if the name existed before.
func (c *Client) create(
	ctx context.Context, method string, request, response any, existOK bool,
) (bool, error) {
	// An attempt without a response may have created it.
	noteUnknown := func(err error) { existOK = existOK || errors.Is(err, ErrOutcomeUnknown) }
	err := c.invoke(ctx, call{isRepeatable: true, beforeRetry: noteUnknown}, method, request, response)
	if existOK && errors.Is(err, ErrAlreadyExists) {
		return false, nil
	}
	return err == nil, err
}

// checkGroup returns an error unless a group of the requested kind exists. A queue must also have
// the requested topics.
func (c *Client) checkGroup(ctx context.Context, wanted *pb.CreateGroupRequest) error {
	described, err := pb.NewGroupServiceClient(c).DescribeGroup(ctx, &pb.DescribeGroupRequest{
		Group: wanted.Name,
	})
	if err != nil {
		return err
	}
	group := described.Group
	if kindOf(group.Mode) != kindOf(wanted.Mode) {
		return newError(ErrConflict, "%q exists and is a %s, not a %s",
			group.Name, kindOf(group.Mode), kindOf(wanted.Mode))
	}
	isQueue := kindOf(group.Mode) != consumerGroup
	if isQueue && !slices.Equal(setOf(group.Topics), setOf(wanted.Topics)) {
		return newError(ErrConflict, "%q exists and reads %q, not %q: "+
			"change its topics with `quipu queue subscribe` or `quipu queue unsubscribe`",
			group.Name, group.Topics, wanted.Topics)
	}
	for _, topic := range group.Topics {
		if !slices.Contains(wanted.Topics, topic) {
			c.log.Warn("quipu: the group has another topic; "+
				"if no member needs it, run `quipu group unsubscribe`", "group", group.Name, "topic", topic)
		}
	}
	return nil
}

const consumerGroup = "consumer group"

func kindOf(mode pb.GroupMode) string {
	switch mode {
	case pb.GroupMode_GROUP_MODE_QUEUE:
		return "queue"
	case pb.GroupMode_GROUP_MODE_KEYED_QUEUE:
		return "keyed queue"
	}
	return consumerGroup
}

func setOf(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }

func checkPartition(partition int) error {
	if !isUint32(int64(partition)) {
		return newError(ErrInvalidArgument, "a partition must be 0 or above, not %d", partition)
	}
	return nil
}

func isUint32(number int64) bool { return 0 <= number && number <= math.MaxUint32 }
