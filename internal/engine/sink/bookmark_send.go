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
func (b Bookmarks) storeAndSend(ctx context.Context, job *workpb.JobContext, a *processor.Attempt, in processor.Input) (err error) {
	draft := job.GetPlan().GetBookmark()
	unsent := &bookmarkpb.Unsent{Records: a.Reads[0].Records, Found: draft.GetFound(), Arrow: len(in.Parts) > 0 && in.Parts[0].Open == nil}
	result := bookmark.Result{Unsent: unsent, LeftOut: job.GetOmittedRecords()}
	result.Changes, err = bookmarkChanges(ctx, a)
	if err != nil {
		return err
	}
	from, to := io.Pipe()
	var copying sync.WaitGroup
	copying.Go(func() { to.CloseWithError(copyResult(ctx, to, in.Parts, unsent.Arrow)) })
	unsent.Object, err = bookmark.Put(ctx, b.Store, draft, from)
	from.Close()
	copying.Wait()
	if err != nil {
		return err
	}
	return b.commit(ctx, draft, result, func(pending *bookmarkpb.Commit) error { return b.sendPending(ctx, job, pending, a) })
}

// copyResult writes the result as whole lines or as Arrow streams. Each batch gets its own stream, because batches
// may have different columns.
func copyResult(ctx context.Context, to io.Writer, parts []processor.Part, isArrow bool) error {
	if !isArrow {
		return each(ctx, parts, func(from io.Reader) error {
			last := lastByte('\n')
			_, err := io.Copy(io.MultiWriter(to, &last), from)
			if err == nil && last != '\n' {
				_, err = io.WriteString(to, "\n")
			}
			return err
		})
	}
	for _, part := range parts {
		for batch, err := range part.Records(ctx) {
			if err == nil {
				w := ipc.NewWriter(to, ipc.WithSchema(batch.Schema()))
				err = cmp.Or(w.Write(batch), w.Close())
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// lastByte is a writer that remembers only the last byte written.
type lastByte byte

func (b *lastByte) Write(p []byte) (int, error) {
	if len(p) > 0 {
		*b = lastByte(p[len(p)-1])
	}
	return len(p), nil
}

// sendPending sends the unsent part of a pending commit's result. A webhook stores no committed offsets, so it gets
// all records again. If a webhook refuses the records, the commit is given up, so that the user can correct the
// input or the query. The next run reuses the commit's number, so its records keep their idempotency keys up to
// the first record that differs.
func (b Bookmarks) sendPending(ctx context.Context, job *workpb.JobContext, pending *bookmarkpb.Commit, a *processor.Attempt) error {
	unsent := pending.GetUnsent()
	s := &sender{to: b.SinkOf(job).(Receiver), attempt: a, all: unsent.GetRecords(), marker: bookmark.FormatMarker(pending.GetMarker())}
	_, keepsOffsets := s.to.(Marked)
	if !keepsOffsets {
		s.marker = fmt.Sprint(pending.GetMarker().GetId(), "-", pending.GetMarker().GetNumber())
	}
	var stored []processor.Part
	if unsent.GetObject() != nil {
		stored = []processor.Part{{Open: func(ctx context.Context) (io.ReadCloser, error) {
			return bookmark.Open(ctx, b.Store, pending.GetMarker().GetId(), unsent.GetObject())
		}}}
	}
	// Read the whole copy before sending any of it, because its checksum is only verified at the end.
	if err := each(ctx, stored, readToEnd); err != nil {
		return err
	}
	add := s.addText
	if unsent.GetArrow() {
		add = s.addStreams
	}
	err := s.send(ctx, bookmark.FormatMarker(unsent.GetFound()), func() error {
		return each(ctx, stored, func(from io.Reader) error { return add(ctx, bufio.NewReader(from)) })
	})
	if s.refused == nil || keepsOffsets {
		return err
	}
	givenUp := processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.AlertRefused.New("reason", s.refused.Error()))
	return cmp.Or(bookmark.Void(ctx, b.Store, pending.GetMarker()), error(givenUp))
}

// isGivenUp reports whether err means that sendPending gave up the commit.
func isGivenUp(err error) bool {
	failure, is := errors.AsType[*processor.Failure](err)
	return is && note.AlertRefused.Caused(failure.Detail)
}

func readToEnd(from io.Reader) error {
	_, err := io.Copy(io.Discard, from)
	return err
}

// addStreams adds the records of a sequence of Arrow streams.
func (s *sender) addStreams(ctx context.Context, from *bufio.Reader) error {
	for {
		if _, err := from.Peek(1); err == io.EOF {
			return nil
		}
		for batch, err := range format.ArrowRecords(from) {
			if err == nil {
				err = s.addBatch(ctx, batch)
			}
			if err != nil {
				return err
			}
		}
	}
}

// unwatched returns an Attempt that discards progress reports. A planner uses it to send results.
func unwatched() *processor.Attempt {
	return &processor.Attempt{Read: func(int64, int64) {}, Status: func(string) {}}
}
