package runner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
)

// This file emits a job's dead letters as events, if Options.WantDeadLetters is set. Those of an ordinary job are read
// once, after the job has ended. A stream may never end, so its new dead letters are read with each status update, and
// a cursor prevents duplicates.

// deadLetterCursor is how far a run has read the dead letters of a stream.
type deadLetterCursor struct {
	nextPosition int64 // where the next read starts; see ReadDeadLettersRequest.from
	emittedCount int64 // how many dead letters the stream had at the last complete read
}

// emitDeadLetters emits the dead letters of a job that has ended, or a stream's new dead letters.
func (r *jobRun) emitDeadLetters(rpcCtx context.Context, job *pb.Job) error {
	if !r.WantDeadLetters || deadLetterCount(job) == r.deadLetterCursor.emittedCount || job.GetDeadLettersDropped() {
		return nil
	}

	read := r.emitAllDeadLetters
	if job.GetFollows() {
		read = r.emitNewDeadLetters
	}
	if err := read(rpcCtx, job); err != nil {
		return fmt.Errorf("read the job's bad records: %w", err)
	}
	return nil
}

func (r *jobRun) emitAllDeadLetters(rpcCtx context.Context, job *pb.Job) error {
	for letter, err := range r.client.DeadLetters(rpcCtx, job.GetId()) {
		if err != nil {
			return err
		}
		r.emitDeadLetter(letter)
	}
	return nil
}

// emitNewDeadLetters emits a stream's dead letters that have not been emitted yet. It resumes after the last emitted
// one, even if an earlier call failed midway.
func (r *jobRun) emitNewDeadLetters(rpcCtx context.Context, job *pb.Job) error {
	rpcCtx, cancel := context.WithCancel(rpcCtx)
	defer cancel()

	pages, err := pb.NewJobServiceClient(r.client.Conn()).ReadDeadLetters(rpcCtx, &pb.ReadDeadLettersRequest{
		Id:   job.GetId(),
		From: r.deadLetterCursor.nextPosition,
	})
	for err == nil { // a nil page, which comes with an error, is empty and doesn't move the cursor
		var page *pb.ReadDeadLettersResponse
		page, err = pages.Recv()
		for _, letter := range page.GetLetters() {
			r.emitDeadLetter(letter)
		}
		r.deadLetterCursor.nextPosition = max(r.deadLetterCursor.nextPosition, page.GetNext())
	}
	if !errors.Is(err, io.EOF) {
		return err
	}

	r.deadLetterCursor.emittedCount = deadLetterCount(job)
	return nil
}

// emitDeadLetter emits a dead letter, after replacing the paths of temporary copies in it with the user's input names.
func (r *jobRun) emitDeadLetter(letter *pb.DeadLetter) {
	letter.File = cmp.Or(r.inputNamesByCopyPath[letter.GetFile()], letter.GetFile())
	if f := letter.GetFailure(); f != nil {
		f.Message = r.withOriginalInputNames(f.Message)
		f.Input = r.withOriginalInputNames(f.Input)
		note.ReplaceFileNames(r.withOriginalInputNames, f.Notes...)
	}
	r.emit(&pb.Event{Kind: &pb.Event_DeadLetter{DeadLetter: letter}})
}
