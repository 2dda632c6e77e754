package quipu

import (
	"encoding/hex"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	pb "quipu/v1"
)

// Position is the point up to which a reader has read a topic, such as "0:42,1:7@TOPIC_ID".
//
// A position is a string, so store it like any other. The other libraries, the command line and
// HTTP accept the same text. The zero value precedes all records.
type Position string

var positionPattern = regexp.MustCompile(
	`^(\d+:\d+(?:,\d+:\d+)*)?(?:@([\da-fA-F-]{36}))?(\.key-((?:[\da-fA-F]{2})*))?` +
		`(?:\.since-(\d+))?(\.lost)?$`)

// ParsePosition validates the text of a position. It returns [ErrInvalidArgument] for other text.
func ParsePosition(text string) (Position, error) {
	message, err := Position(text).message()
	return positionOf(message), err
}

// PositionAt returns the position with the next offset of each partition. Unlike the position of a
// reader, it cannot reveal that the topic was recreated.
func PositionAt(offsets map[int]int64) Position { return Position(formatOffsets(offsets)) }

// Offsets returns the next offset of each partition. It is empty if the position is invalid.
func (p Position) Offsets() map[int]int64 {
	// The message is nil after an error.
	message, _ := p.message()
	offsets := map[int]int64{}
	for partition, offset := range message.GetOffsets() {
		offsets[int(partition)] = int64(offset)
	}
	return offsets
}

// IncludesLostRecords reports whether the reader has seen records that the topic has since lost.
func (p Position) IncludesLostRecords() bool { return strings.HasSuffix(string(p), ".lost") }

// UnmarshalText lets decoders such as encoding/json validate a position.
func (p *Position) UnmarshalText(text []byte) error {
	parsed, err := ParsePosition(string(text))
	if err == nil {
		*p = parsed
	}
	return err
}

// MarshalText returns the text of the position.
func (p Position) MarshalText() ([]byte, error) { return []byte(p), nil }

func (p Position) message() (*pb.Position, error) {
	invalid := newError(ErrInvalidArgument,
		`invalid position %q: use the position of a reader, or pairs such as "0:42,1:7"`, string(p))
	match := positionPattern.FindStringSubmatch(string(p))
	if match == nil {
		return nil, invalid
	}
	message := &pb.Position{
		Offsets:             map[uint32]uint64{},
		TopicId:             match[2],
		IncludesLostRecords: match[6] != "",
	}
	if match[5] != "" {
		since, err := strconv.ParseUint(match[5], 10, 63)
		if err != nil {
			return nil, invalid
		}
		message.ReadingSinceMs = since
	}
	if match[3] != "" {
		// The pattern has checked the digits. An empty key must not be nil.
		message.Key, _ = hex.AppendDecode([]byte{}, []byte(match[4]))
	}
	for pair := range strings.FieldsFuncSeq(match[1], func(r rune) bool { return r == ',' }) {
		before, after, _ := strings.Cut(pair, ":")
		partition, partitionErr := strconv.ParseUint(before, 10, 32)
		offset, offsetErr := strconv.ParseUint(after, 10, 63)
		_, isRepeated := message.Offsets[uint32(partition)]
		if partitionErr != nil || offsetErr != nil || isRepeated {
			return nil, invalid
		}
		message.Offsets[uint32(partition)] = offset
	}
	return message, nil
}

func positionOf(message *pb.Position) Position {
	if message == nil {
		return ""
	}
	text := formatOffsets(message.Offsets)
	if message.TopicId != "" {
		text += "@" + message.TopicId
	}
	if message.Key != nil {
		text += ".key-" + hex.EncodeToString(message.Key)
	}
	if message.ReadingSinceMs > 0 {
		text += ".since-" + strconv.FormatUint(message.ReadingSinceMs, 10)
	}
	if message.IncludesLostRecords {
		text += ".lost"
	}
	return Position(text)
}

func formatOffsets[P int | uint32, O int64 | uint64](offsets map[P]O) string {
	var pairs []string
	for _, partition := range slices.Sorted(maps.Keys(offsets)) {
		pairs = append(pairs, fmt.Sprintf("%d:%d", partition, offsets[partition]))
	}
	return strings.Join(pairs, ",")
}
