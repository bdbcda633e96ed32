package sink

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// storeAndSend commits a job's bookmark and sends its messages. Messages can't be taken back, so the pending
// commit includes a copy of the result. The next job uses this copy to finish an interrupted send.
func (b BookmarkCommitter) storeAndSend(ctx context.Context, job *workpb.JobContext, a *processor.Attempt, in processor.Input) (err error) {
	draft := job.GetPlan().GetBookmark()
	isArrow := len(in.Parts) > 0 && in.Parts[0].OpenText == nil
	unsent := &bookmarkpb.Unsent{Records: a.UpstreamInputs[0].TotalRecords, Found: draft.GetFound(), Arrow: isArrow}
	result := bookmark.JobResult{UnsentResult: unsent, OmittedRecords: job.GetOmittedRecords()}
	result.Changes, err = readBookmarkChanges(ctx, a)
	if err != nil {
		return err
	}

	from, to := io.Pipe()
	var copying sync.WaitGroup
	copying.Go(func() { to.CloseWithError(copyResult(ctx, to, in.Parts, unsent.Arrow)) })
	unsent.Object, err = bookmark.PutObject(ctx, b.Store, draft, from)
	from.Close()
	copying.Wait()
	if err != nil {
		return err
	}

	return b.commitAroundWrite(ctx, draft, result, func(pending *bookmarkpb.Commit) error {
		return b.sendPending(ctx, job, pending, a)
	})
}

// copyResult writes the result as whole lines or as Arrow streams. Each batch gets its own stream, because batches
// may have different columns.
func copyResult(ctx context.Context, to io.Writer, parts []processor.Part, isArrow bool) error {
	if !isArrow {
		return readEachPart(ctx, parts, func(from io.Reader) error {
			last := lastByteWriter('\n')
			_, err := io.Copy(io.MultiWriter(to, &last), from)
			if err == nil && last != '\n' {
				_, err = io.WriteString(to, "\n")
			}
			return err
		})
	}

	for _, part := range parts {
		for batch, err := range part.Records(ctx) {
			if err != nil {
				return err
			}
			w := ipc.NewWriter(to, ipc.WithSchema(batch.Schema()))
			writeErr := w.Write(batch)
			closeErr := w.Close()
			if err := cmp.Or(writeErr, closeErr); err != nil {
				return err
			}
		}
	}
	return nil
}

// lastByteWriter is a writer that remembers only the last byte written.
type lastByteWriter byte

func (b *lastByteWriter) Write(p []byte) (int, error) {
	if len(p) > 0 {
		*b = lastByteWriter(p[len(p)-1])
	}
	return len(p), nil
}

// sendPending sends the unsent part of a pending commit's result. A webhook stores no committed offsets, so it gets
// all records again. If a webhook refuses the records, the commit is aborted, so that the user can correct the
// input or the query. The next run reuses the commit's number, so its records keep their idempotency keys up to
// the first record that differs.
func (b BookmarkCommitter) sendPending(
	ctx context.Context, job *workpb.JobContext, pending *bookmarkpb.Commit, a *processor.Attempt,
) error {
	unsent := pending.GetUnsent()
	s := &resultSender{
		destination:    b.NewSink(job).(UnstagedTarget),
		attempt:        a,
		totalRecords:   unsent.GetRecords(),
		bookmarkMarker: bookmark.FormatMarker(pending.GetMarker()),
	}
	_, keepsOffsets := s.destination.(MarkerReader)
	if !keepsOffsets {
		s.bookmarkMarker = fmt.Sprint(pending.GetMarker().GetId(), "-", pending.GetMarker().GetNumber())
	}

	var stored []processor.Part
	if unsent.GetObject() != nil {
		stored = []processor.Part{{OpenText: func(ctx context.Context) (io.ReadCloser, error) {
			return bookmark.OpenObject(ctx, b.Store, pending.GetMarker().GetId(), unsent.GetObject())
		}}}
	}
	// Read the whole copy before sending any of it, because its checksum is only verified at the end.
	if err := readEachPart(ctx, stored, readToEnd); err != nil {
		return err
	}

	add := s.addText
	if unsent.GetArrow() {
		add = s.addArrowStreams
	}
	err := s.send(ctx, bookmark.FormatMarker(unsent.GetFound()), func() error {
		return readEachPart(ctx, stored, func(from io.Reader) error { return add(ctx, bufio.NewReader(from)) })
	})
	if s.rejectionErr == nil || keepsOffsets {
		return err
	}
	refusal := processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.AlertRefused.New("reason", s.rejectionErr.Error()))
	return cmp.Or(bookmark.AbortCommit(ctx, b.Store, pending.GetMarker()), error(refusal))
}

// isCommitAbandoned reports whether err means that sendPending aborted the commit.
func isCommitAbandoned(err error) bool {
	failure, is := errors.AsType[*processor.Failure](err)
	return is && note.AlertRefused.Caused(failure.Detail)
}

func readToEnd(from io.Reader) error {
	_, err := io.Copy(io.Discard, from)
	return err
}

// addArrowStreams adds the records of a sequence of Arrow streams.
func (s *resultSender) addArrowStreams(ctx context.Context, from *bufio.Reader) error {
	for {
		if _, err := from.Peek(1); err == io.EOF {
			return nil
		}
		for batch, err := range format.ReadArrowRecords(from) {
			if err != nil {
				return err
			}
			if err := s.addBatch(ctx, batch); err != nil {
				return err
			}
		}
	}
}

// silentAttempt returns an Attempt that discards progress reports. A planner uses it to send results.
func silentAttempt() *processor.Attempt {
	return &processor.Attempt{ReportRead: func(int64, int64) {}, SetStatus: func(string) {}}
}
