package sources

import (
	"context"
	"errors"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Appended is a Source for the input that clients append to a stream on a cluster. It looks like standard input to a
// query, but the coordinator keeps it until a checkpoint covers it, so it can be read again after a crash.
type Appended struct {
	// Read passes the input to receive, from a position in bytes on, and returns nil at the end of the input. While no more
	// input has arrived, it regularly passes a message without text.
	Read func(ctx context.Context, position int64, receive func(InputMessage) error) error
}

// InputMessage is a message from the coordinator about a stream's appended input.
type InputMessage struct {
	Text []byte
	// Append describes the append that Text ends. If it is nil, the text may end anywhere.
	Append *workpb.AppendInfo
	// SkippedBytes is the size of damaged input that is left out here, and SkippedRecords describes its records.
	SkippedBytes   int64
	SkippedRecords string
	// MayProducersBeWaiting is true while producers may have records that they can't append.
	MayProducersBeWaiting bool
}

var errSampleComplete = errors.New("the sample is complete")

// Sample returns the start of the input. Like Pipe.Sample, it waits briefly for more after the first line.
func (a Appended) Sample(ctx context.Context, check SampleCheck) (text []byte, name string, _ error) {
	var sample appendSample
	var firstTextAt time.Time
	err := a.Read(ctx, 0, func(m InputMessage) error {
		if len(sample.raw) == 0 {
			firstTextAt = time.Now()
		}
		sample.add(m)

		hasWaited := len(m.Text) == 0 && len(sample.raw) > 0 && time.Since(firstTextAt) >= SampleTimeout
		if len(sample.raw) >= SampleBytes || hasWaited && check(cloneWholeLines(sample.cleaned), "") {
			return errSampleComplete
		}
		return nil
	})
	if err != nil && !errors.Is(err, errSampleComplete) {
		return nil, "", err
	}
	return sample.text(), "", nil
}

// Since returns no positions: appended input is always read whole.
func (a Appended) Since(context.Context, time.Time) (Positions, error) { return nil, nil }

// AppendedPosition returns how many bytes of appended input the positions cover.
func (p Positions) AppendedPosition() int64 { return p[stdinFragment] }

// Run delivers the input's records.
func (a Appended) Run(ctx context.Context, format TextFormat, from Positions, to *Buffer) error {
	to.RecordSourceContact(time.Now())
	to.MarkHasInput(stdinFragment)
	to.MarkFragmentsAnnounced()

	reader := newAppendReader(format, from.AppendedPosition(), to)
	var lastMessageAt, idleSince time.Time
	err := a.Read(ctx, reader.position, func(m InputMessage) error {
		// Time in which producers can't append says nothing about whether they are idle.
		now := time.Now()
		wasLeaderAway := now.Sub(lastMessageAt) > UnreachableTimeout
		lastMessageAt = now
		if len(m.Text) > 0 || m.MayProducersBeWaiting || wasLeaderAway {
			to.MarkHasInput(stdinFragment)
			idleSince = now
		}
		to.RecordSourceContact(now)

		if len(m.Text) > 0 || m.SkippedBytes > 0 {
			return reader.readMessage(ctx, m)
		}
		if reader.hasPendingMultilineRecord() && now.Sub(idleSince) >= multilineRecordTimeout {
			return reader.flush(ctx)
		}
		reader.markIdleIfFlushed()
		return nil
	})
	if err != nil {
		return err
	}
	return reader.flush(ctx)
}
