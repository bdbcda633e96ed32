package sink

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"
	"strconv"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// epochBytes is how many bytes of a result Send collects before it commits them as an epoch. A record's size is
// measured as a line of text.
const epochBytes = 4 << 20

// fenceTime is the timeout for finding the last committed offsets. Without it, a Kafka client would wait forever if a broker
// died during the search.
const fenceTime = 5 * time.Minute

// Receiver is a Sink without a staging area. A finite job stages its result in the store, and then sends it to the
// Receiver.
type Receiver interface {
	Sink
	Rejecter
	// EpochRecords returns the maximum number of records that a finite job sends in one Commit.
	EpochRecords() int64
}

// sendOffsets holds the offsets that Send commits with each epoch. It has a digest of the records sent so far.
// Before a later attempt skips these records, it uses the digest to verify that its own result begins with them.
type sendOffsets struct {
	Records int64  `json:"records"`
	Digest  []byte `json:"sha256"`
	// Bookmark is the marker of the bookmark commit whose result is being sent. All sends for one bookmark share a
	// single set of committed offsets.
	Bookmark string `json:"bookmark,omitempty"`
}

// MarkersInOffsets returns the bookmark marker that is stored in the committed offsets of a send, if there is one.
func MarkersInOffsets(offsets []byte) (found Markers, err error) {
	var m sendOffsets
	if len(offsets) > 0 {
		err = json.Unmarshal(offsets, &m)
	}
	if marker := bookmark.ParseMarker(m.Bookmark); marker != nil {
		found.All = append(found.All, marker)
	}
	return found, err
}

// sender is one attempt to send a job's result.
type sender struct {
	to      Receiver
	attempt *processor.Attempt
	all     int64       // the total number of records, for error messages
	marker  string      // see sendOffsets.Bookmark
	sent    sendOffsets // the last committed offsets

	records int64     // the number of records read so far
	digest  hash.Hash // the hash of the records read so far
	epoch   Results   // the records that follow the last committed offsets
	bytes   int       // the size of epoch

	refused error // set once the sink has refused a record
}

// Send commits a job's result to a sink in order, and then closes the sink. It skips the records that the sink's
// last committed offsets cover. So it can be called again after an interruption at any point, or after it has succeeded. It
// fences any earlier attempt that is still running.
func Send(ctx context.Context, to Receiver, a *processor.Attempt, in processor.Input) error {
	s := &sender{to: to, attempt: a, all: a.Reads[0].Records}
	return s.send(ctx, "", func() error {
		for _, part := range in.Parts {
			if err := s.addPart(ctx, part); err != nil {
				return err
			}
		}
		return nil
	})
}

// send is like Send, but gets its records by calling addAll. The argument previous is the bookmark's marker before
// this send.
func (s *sender) send(ctx context.Context, previous string, addAll func() error) error {
	s.digest = sha256.New()
	defer s.to.Close()
	defer s.epoch.Release()
	// Fail the job if the sink refuses a record. Making the record a dead letter would be unsafe: if the attempt
	// failed afterwards, the dead letter would be lost, and the next attempt would resume after the record.
	s.to.OnReject(func(bad *processor.BadRecord) error {
		s.refused = processor.Fatal("the record %.100s was refused: %s", bad.Record, bad.Reason)
		return s.refused
	})
	limited, cancel := context.WithTimeout(ctx, fenceTime)
	defer cancel()
	offsets, err := s.to.Fence(limited)
	if err == nil && len(offsets) > 0 {
		err = json.Unmarshal(offsets, &s.sent)
	}
	if err != nil {
		return s.stopped(err, "an unknown number")
	}
	if s.sent.Bookmark != s.marker {
		if s.sent.Bookmark != previous {
			return bookmark.ErrMovedOn
		}
		s.sent = sendOffsets{Bookmark: previous}
	}
	switch err := s.run(ctx, addAll); {
	case errors.Is(err, errOtherResult):
		return processor.Fatal("%d records of this job were sent before, but its result was computed again and differs, "+
			"so the rest can't follow: run it as a new job, which sends all records", s.sent.Records)
	// Say "at least", because the last commit may have succeeded even though its response was lost.
	case err != nil:
		return s.stopped(err, fmt.Sprint("at least ", s.sent.Records))
	}
	return nil
}

var errOtherResult = errors.New("the committed offsets belong to another result")

// stopped adds the number of sent records to an error, and keeps the error's class.
func (s *sender) stopped(err error, sent string) error {
	class := pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	if failure, is := errors.AsType[*processor.Failure](err); is {
		class = failure.Class
	}
	kind := note.PartlySent
	if s.marker != "" {
		kind = note.UnfinishedSend
	}
	return processor.FailWith(class, kind.New("reason", err.Error(), "sent", sent, "all", strconv.FormatInt(s.all, 10)))
}

func (s *sender) run(ctx context.Context, addAll func() error) error {
	if err := addAll(); err != nil {
		return err
	}
	if s.records < s.sent.Records {
		return errOtherResult
	}
	return s.commit(ctx)
}

func (s *sender) addPart(ctx context.Context, part processor.Part) error {
	if part.Open != nil {
		return each(ctx, []processor.Part{part}, func(from io.Reader) error { return s.addText(ctx, bufio.NewReader(from)) })
	}
	for batch, err := range part.Records(ctx) {
		if err == nil {
			err = s.addBatch(ctx, batch)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// maxLineBytes limits a line of a program's output. No sink accepts a message of that size.
const maxLineBytes = 128 << 20

func (s *sender) addText(ctx context.Context, from *bufio.Reader) error {
	for line := []byte{}; len(line) <= maxLineBytes; {
		piece, err := from.ReadSlice('\n')
		line = append(line, piece...)
		switch {
		case err == bufio.ErrBufferFull:
			continue
		case err == io.EOF && len(line) == 0:
			return nil
		case err == io.EOF:
			line = append(line, '\n')
		case err != nil:
			return err
		}
		isNew, err := s.count(line)
		if isNew {
			s.epoch.Text = append(s.epoch.Text, line...)
		}
		if s.isFull() {
			err = s.commit(ctx)
		}
		if err != nil {
			return err
		}
		line = line[:0]
	}
	return processor.Fatal("a line of the result has more than %d bytes, which is too much for a message", maxLineBytes)
}

func (s *sender) addBatch(ctx context.Context, batch arrow.RecordBatch) error {
	var from, to int64 // the rows not yet added to the epoch
	// These lines are used only for the digest, so notes about changed values aren't needed.
	for line := range bytes.Lines(JSONLines(batch, nil)) {
		isNew, err := s.count(line)
		to++
		if !isNew {
			from = to
		} else if s.isFull() || to == batch.NumRows() {
			s.epoch.Records = append(s.epoch.Records, batch.NewSlice(from, to))
			from = to
		}
		if s.isFull() {
			err = s.commit(ctx)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// count adds the next record to the count and the digest. It reports whether the record comes after the last committed offsets,
// and so still has to be sent.
func (s *sender) count(line []byte) (isNew bool, err error) {
	s.records++
	s.digest.Write(line)
	s.attempt.Read(1, int64(len(line)))
	switch {
	case s.records > s.sent.Records:
		s.bytes += len(line)
		return true, nil
	case s.records == s.sent.Records && !bytes.Equal(s.digest.Sum(nil), s.sent.Digest):
		return false, errOtherResult
	}
	return false, nil
}

func (s *sender) isFull() bool {
	return s.bytes >= epochBytes || s.records-s.sent.Records >= s.to.EpochRecords()
}

// commit sends the records collected in s.epoch, together with new offsets. It does nothing if the offsets would not
// change.
func (s *sender) commit(ctx context.Context) error {
	if s.records == s.sent.Records && s.sent.Bookmark == s.marker || ctx.Err() != nil {
		return context.Cause(ctx)
	}
	next := sendOffsets{Records: s.records, Digest: s.digest.Sum(nil), Bookmark: s.marker}
	offsets, _ := json.Marshal(next) // can't fail: the offsets have only plain values
	s.epoch.Note = s.attempt.Note
	if err := s.to.Commit(ctx, &s.epoch, offsets); err != nil {
		return err
	}
	s.epoch.Release()
	s.sent = next
	s.bytes = 0
	s.attempt.Status(fmt.Sprintf("sent %d of %d records", next.Records, s.all))
	return nil
}

// PrefixOf returns the bookmark.Prefix of an incremental job, or "".
func PrefixOf(job *workpb.JobContext) string {
	if spec := job.GetSpec(); spec.GetIncremental() && spec.GetFollow() == nil {
		return bookmark.Prefix(spec.GetBookmark())
	}
	return ""
}

// SenderOf returns the name under which a job's committed offsets are stored. All jobs of a stream share them, and
// so do all jobs of a bookmark. Any other job has separate offsets for each result that it sends.
func SenderOf(job *workpb.JobContext) string {
	switch {
	case job.GetSpec().GetFollow() != nil:
		return WriterOf(job)
	case PrefixOf(job) != "":
		return PrefixOf(job)
	// Leave the plan's marker out: a run that has lost the end of its log plans the same retry again, and must
	// find the same committed offsets.
	case job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED:
		return fmt.Sprintf("%s-retry-%d", job.GetJobId(), job.GetRetryNumber())
	}
	return job.GetJobId() + "-" + job.GetPlan().GetSinkMarker() // add the marker, because job IDs can repeat over the years
}
