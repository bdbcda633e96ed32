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
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// This file sends the result of a finite job to a sink that can't stage it, such as a Kafka topic or a webhook. The
// result is committed as a series of epochs, each with offsets that count and hash the records sent so far.
//
// Every attempt reads the result from its start. For example, if the offsets show that 2,000 records were sent, the
// attempt only hashes its first 2,000 records, and sends the rest if the hash matches. A mismatch means that the result
// was computed again and differs, so the job fails rather than lose or repeat records.

// maxEpochBytes is how many bytes of a result Send collects before it commits them as an epoch. A record's size is
// measured as a line of text.
const maxEpochBytes = 4 << 20

// fenceTimeout is the timeout for finding the last committed offsets. Without it, a Kafka client would wait forever if
// a broker died during the search.
const fenceTimeout = 5 * time.Minute

// UnstagedTarget is a Sink without a staging area. A finite job stages its result in the store, and then sends it to
// the sink.
type UnstagedTarget interface {
	Sink
	RecordRejecter
	// MaxEpochRecords returns the maximum number of records that a finite job sends in one Commit.
	MaxEpochRecords() int64
}

// sendOffsets holds the offsets that Send commits with each epoch. It has a digest of the records sent so far.
// Before a later attempt skips these records, it uses the digest to verify that its own result begins with them.
type sendOffsets struct {
	RecordCount   int64  `json:"records"`
	RecordsDigest []byte `json:"sha256"`
	// BookmarkMarker is the marker of the bookmark commit whose result is being sent. All sends for one bookmark share
	// a single set of committed offsets.
	BookmarkMarker string `json:"bookmark,omitempty"`
}

// ParseOffsetMarkers returns the bookmark marker that is stored in the committed offsets of a send, if there is one.
func ParseOffsetMarkers(offsets []byte) (found BookmarkMarkers, err error) {
	var m sendOffsets
	if len(offsets) > 0 {
		err = json.Unmarshal(offsets, &m)
	}
	if marker := bookmark.ParseMarker(m.BookmarkMarker); marker != nil {
		found.All = append(found.All, marker)
	}
	return found, err
}

// resultSender is one attempt to send a job's result.
type resultSender struct {
	destination    UnstagedTarget
	attempt        *processor.Attempt
	totalRecords   int64       // the total number of records, for error messages
	bookmarkMarker string      // see sendOffsets.BookmarkMarker
	committed      sendOffsets // the last committed offsets

	recordsRead   int64        // the number of records read so far
	recordsDigest hash.Hash    // the hash of the records read so far
	pendingEpoch  EpochResults // the records that follow the last committed offsets
	pendingBytes  int          // the size of pendingEpoch

	rejectionErr error // set once the sink has refused a record
}

// Send commits a job's result to a sink in order, and then closes the sink. It skips the records that the sink's
// last committed offsets cover. So it can be called again after an interruption at any point, or after it has
// succeeded. It fences any earlier attempt that is still running.
func Send(ctx context.Context, to UnstagedTarget, a *processor.Attempt, in processor.Input) error {
	s := &resultSender{destination: to, attempt: a, totalRecords: a.UpstreamInputs[0].TotalRecords}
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
func (s *resultSender) send(ctx context.Context, previous string, addAll func() error) error {
	s.recordsDigest = sha256.New()
	defer s.destination.Close()
	defer s.pendingEpoch.Release()

	// Fail the job if the sink refuses a record. Making the record a dead letter would be unsafe: if the attempt
	// failed afterwards, the dead letter would be lost, and the next attempt would resume after the record.
	s.destination.OnReject(func(bad *processor.BadRecord) error {
		s.rejectionErr = processor.Fatal("the record %.100s was refused: %s", bad.Record, bad.Reason)
		return s.rejectionErr
	})

	limited, cancel := context.WithTimeout(ctx, fenceTimeout)
	defer cancel()
	offsets, err := s.destination.Fence(limited)
	if err != nil {
		return s.partialSendError(err, "an unknown number")
	}
	if len(offsets) > 0 {
		if err := json.Unmarshal(offsets, &s.committed); err != nil {
			return s.partialSendError(err, "an unknown number")
		}
	}

	// If the offsets belong to the bookmark's previous commit, nothing of this result has been sent yet.
	if s.committed.BookmarkMarker != s.bookmarkMarker {
		if s.committed.BookmarkMarker != previous {
			return bookmark.ErrConcurrentChange
		}
		s.committed = sendOffsets{BookmarkMarker: previous}
	}

	switch err := s.addAllAndCommit(ctx, addAll); {
	case errors.Is(err, errResultDiffers):
		return processor.Fatal("%d records of this job were sent before, but its result was computed again and differs, "+
			"so the rest can't follow: run it as a new job, which sends all records", s.committed.RecordCount)
	// Say "at least", because the last commit may have succeeded even though its response was lost.
	case err != nil:
		return s.partialSendError(err, fmt.Sprint("at least ", s.committed.RecordCount))
	}
	return nil
}

var errResultDiffers = errors.New("the committed offsets belong to another result")

// partialSendError adds the number of sent records to an error, and keeps the error's class.
func (s *resultSender) partialSendError(err error, sent string) error {
	class := pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	if failure, is := errors.AsType[*processor.Failure](err); is {
		class = failure.Class
	}
	kind := note.PartlySent
	if s.bookmarkMarker != "" {
		kind = note.UnfinishedSend
	}
	return processor.FailWithNote(class, kind.New("reason", err.Error(), "sent", sent, "all", strconv.FormatInt(s.totalRecords, 10)))
}

// addAllAndCommit adds all records, and commits the last epoch.
func (s *resultSender) addAllAndCommit(ctx context.Context, addAll func() error) error {
	if err := addAll(); err != nil {
		return err
	}
	if s.recordsRead < s.committed.RecordCount {
		return errResultDiffers
	}
	return s.commitEpoch(ctx)
}

func (s *resultSender) addPart(ctx context.Context, part processor.Part) error {
	if part.OpenText != nil {
		return readEachPart(ctx, []processor.Part{part}, func(from io.Reader) error { return s.addText(ctx, bufio.NewReader(from)) })
	}
	for batch, err := range part.Records(ctx) {
		if err != nil {
			return err
		}
		if err := s.addBatch(ctx, batch); err != nil {
			return err
		}
	}
	return nil
}

// maxLineBytes limits a line of a program's output. No sink accepts a message of that size.
const maxLineBytes = 128 << 20

// addText adds each line as a record, and commits whenever the epoch is full.
func (s *resultSender) addText(ctx context.Context, from *bufio.Reader) error {
	for line := []byte{}; len(line) <= maxLineBytes; {
		chunk, err := from.ReadSlice('\n')
		line = append(line, chunk...)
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

		isNew, err := s.countRecord(line)
		if isNew {
			s.pendingEpoch.Text = append(s.pendingEpoch.Text, line...)
		}
		if s.isEpochFull() {
			err = s.commitEpoch(ctx)
		}
		if err != nil {
			return err
		}
		line = line[:0]
	}
	return processor.Fatal("a line of the result has more than %d bytes, which is too much for a message", maxLineBytes)
}

// addBatch adds each row as a record, and commits whenever the epoch is full.
func (s *resultSender) addBatch(ctx context.Context, batch arrow.RecordBatch) error {
	var from, to int64 // the rows not yet added to the epoch
	for line := range bytes.Lines(format.FormatIdentityLines(batch)) {
		isNew, err := s.countRecord(line)
		to++
		if !isNew {
			from = to
		} else if s.isEpochFull() || to == batch.NumRows() {
			s.pendingEpoch.Records = append(s.pendingEpoch.Records, batch.NewSlice(from, to))
			from = to
		}
		if s.isEpochFull() {
			err = s.commitEpoch(ctx)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// countRecord adds the next record to the count and the digest. It reports whether the record comes after the last
// committed offsets, and so still has to be sent.
func (s *resultSender) countRecord(line []byte) (isNew bool, err error) {
	s.recordsRead++
	s.recordsDigest.Write(line)
	s.attempt.ReportRead(1, int64(len(line)))
	switch {
	case s.recordsRead > s.committed.RecordCount:
		s.pendingBytes += len(line)
		return true, nil
	case s.recordsRead == s.committed.RecordCount && !bytes.Equal(s.recordsDigest.Sum(nil), s.committed.RecordsDigest):
		return false, errResultDiffers
	}
	return false, nil
}

func (s *resultSender) isEpochFull() bool {
	return s.pendingBytes >= maxEpochBytes || s.recordsRead-s.committed.RecordCount >= s.destination.MaxEpochRecords()
}

// commitEpoch sends the records collected in pendingEpoch, together with new offsets. It does nothing if the offsets
// would not change.
func (s *resultSender) commitEpoch(ctx context.Context) error {
	isUpToDate := s.recordsRead == s.committed.RecordCount && s.committed.BookmarkMarker == s.bookmarkMarker
	if isUpToDate || ctx.Err() != nil {
		return context.Cause(ctx)
	}

	next := sendOffsets{RecordCount: s.recordsRead, RecordsDigest: s.recordsDigest.Sum(nil), BookmarkMarker: s.bookmarkMarker}
	offsets, _ := json.Marshal(next) // can't fail: the offsets have only plain values
	s.pendingEpoch.OnNote = s.attempt.EmitNote
	if err := s.destination.Commit(ctx, &s.pendingEpoch, offsets); err != nil {
		return err
	}

	s.pendingEpoch.Release()
	s.committed = next
	s.pendingBytes = 0
	s.attempt.SetStatus(fmt.Sprintf("sent %d of %d records", next.RecordCount, s.totalRecords))
	return nil
}

// BookmarkPrefix returns the bookmark.IDPrefixForName of an incremental job, or "".
func BookmarkPrefix(job *workpb.JobContext) string {
	if spec := job.GetSpec(); spec.GetIncremental() && spec.GetFollow() == nil {
		return bookmark.IDPrefixForName(spec.GetBookmark())
	}
	return ""
}

// OffsetsKey returns the name under which a job's committed offsets are stored. All jobs of a stream share them, and
// so do all jobs of a bookmark. Any other job has separate offsets for each result that it sends.
func OffsetsKey(job *workpb.JobContext) string {
	switch {
	case job.GetSpec().GetFollow() != nil:
		return WriterName(job)
	case BookmarkPrefix(job) != "":
		return BookmarkPrefix(job)
	// Leave the plan's marker out: a run that has lost the end of its log plans the same retry again, and must
	// find the same committed offsets.
	case job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED:
		return fmt.Sprintf("%s-retry-%d", job.GetJobId(), job.GetRetryNumber())
	}
	return job.GetJobId() + "-" + job.GetPlan().GetSinkMarker() // add the marker, because job IDs can repeat over the years
}
