package quipu

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"time"
)

// failure is records that have failed together, and that a flush has to report.
type failure struct {
	batch *batch
	outcome
	// encoded has the records as a RecordBatch.
	encoded []byte
	// omitted is the number of later failed records that were not kept, to bound the memory.
	omitted int
}

// flush is a call of Flush. Flushes that overlap report the same failures, so that none of their
// goroutines misses one.
type flush struct{ failures []*failure }

// Flush waits until all records sent so far are stored or have failed, or until the context ends.
// The producer then continues to send.
//
// Flush returns a [*DeliveryError] if records are still pending, or have failed. Each failure is
// reported once, by Flush, Close or [Delivery.Wait]. So goroutines that share a producer should
// check their own deliveries.
func (p *Producer) Flush(ctx context.Context) error {
	p.mu.Lock()
	batches := slices.Collect(maps.Keys(p.unfinished))
	f := &flush{slices.Clone(p.failures)}
	p.flushes[f] = struct{}{}
	p.mu.Unlock()
	report := &DeliveryError{Topic: p.config.Topic}
	for _, b := range batches {
		if report.cause = b.wait(ctx); report.cause != nil {
			break
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.flushes, f)
	p.failures, p.failedBytes = nil, 0
	for _, b := range batches {
		if _, isPending := p.unfinished[b]; isPending {
			report.PendingCount += len(b.starts) - 1
		}
	}
	if report.PendingCount == 0 {
		report.cause = nil
	}
	for _, failed := range f.failures {
		report.add(failed)
	}
	if report.FailedCount+report.PendingCount == 0 {
		return nil
	}
	return report
}

// Close is like Flush, but stops accepting records, and gives up those that are still pending at
// the deadline of the context.
//
// If the context is cancelled instead, as by a signal, the records get another 10 seconds. So it is
// safe to pass the context that has stopped the program.
func (p *Producer) Close(ctx context.Context) error {
	ctx, cancel := closingContext(ctx)
	defer cancel()
	return p.close(ctx)
}

func (p *Producer) close(ctx context.Context) error {
	p.mu.Lock()
	p.isClosed = true
	p.wakeSenders()
	p.mu.Unlock()
	defer p.abandon()
	defer context.AfterFunc(ctx, p.abandon)()
	p.senders.Wait()
	p.client.mu.Lock()
	delete(p.client.producers, p)
	p.client.mu.Unlock()
	return p.Flush(context.Background())
}

func (p *Producer) noteFailure(b *batch, o outcome) {
	p.mu.Lock()
	defer p.mu.Unlock()
	// If the log goes to this producer, a message for each failure would cause the next one.
	if time.Since(p.loggedAt) >= 10*time.Second {
		p.loggedAt = time.Now()
		p.client.log.Error("quipu: records have failed; Flush and Close report all such records",
			"topic", p.config.Topic, "partition", b.partition, "records", o.end-o.first,
			"error", describe(o.err))
	}
	// The topic may have been created again with fewer partitions.
	p.countedAt = time.Time{}
	if b.reported == nil {
		b.reported = map[int]bool{}
	}
	if p.failedBytes >= bufferBytesDefault && len(p.flushes) == 0 {
		p.forgetReported()
	}
	// The records that Close gives up are all kept, because nothing follows them.
	if p.failedBytes >= bufferBytesDefault && !p.isClosed {
		p.failures[len(p.failures)-1].omitted += o.end - o.first
		return
	}
	added := &failure{b, o, bytes.Clone(b.encoded[b.starts[o.first]:b.starts[o.end]]), 0}
	p.failures = append(p.failures, added)
	p.failedBytes += added.size()
	for f := range p.flushes {
		f.failures = append(f.failures, added)
	}
}

// forgetReported drops the failures whose errors the application has received from Wait.
func (p *Producer) forgetReported() {
	p.failures = slices.DeleteFunc(p.failures, func(f *failure) bool {
		for index := f.first; index < f.end; index++ {
			if !f.batch.reported[index] {
				return false
			}
		}
		if f.omitted == 0 {
			p.failedBytes -= f.size()
		}
		return f.omitted == 0
	})
}

// size returns about the memory that a failure keeps, including its batch.
func (f *failure) size() int { return len(f.encoded) + 1024 }

// add adds the records of a failure whose errors the application has not seen.
func (e *DeliveryError) add(f *failure) {
	before := e.FailedCount
	var decoded memory
	// The producer has encoded the records itself, so they are valid.
	_ = decoded.decodeRecords(f.encoded, Record{Topic: e.Topic, Partition: f.batch.partition})
	for i, record := range decoded.records {
		if !f.batch.reported[f.first+i] {
			record.Offset = 0
			e.Failed = append(e.Failed, FailedRecord{record, f.err})
			e.FailedCount++
		}
	}
	e.FailedCount += f.omitted
	// Any other error would tell the application that none of the records is stored.
	isUnknown := errors.Is(f.err, ErrOutcomeUnknown) && !errors.Is(e.cause, ErrOutcomeUnknown)
	if e.FailedCount > before && (e.cause == nil || isUnknown) {
		e.cause = f.err
	}
}
