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

// lettersRead is how far a run has read the dead letters of a stream.
type lettersRead struct {
	next    int64 // where the next read starts; see ReadDeadLettersRequest.from
	records int64 // how many dead letters the stream had at the last complete read
}

// emitLetters emits the dead letters of a job that has ended, or a stream's new dead letters.
func (r *run) emitLetters(calls context.Context, job *pb.Job) error {
	if !r.WantDeadLetters || recordsDeadLettered(job) == r.letters.records || job.GetDeadLettersDropped() {
		return nil
	}
	read := r.emitAllLetters
	if job.GetFollows() {
		read = r.emitNewLetters
	}
	if err := read(calls, job); err != nil {
		return fmt.Errorf("read the job's bad records: %w", err)
	}
	return nil
}

func (r *run) emitAllLetters(calls context.Context, job *pb.Job) error {
	for letter, err := range r.client.DeadLetters(calls, job.GetId()) {
		if err != nil {
			return err
		}
		r.emitLetter(letter)
	}
	return nil
}

// emitNewLetters emits a stream's dead letters that have not been emitted yet. It resumes after the last emitted
// letter, even if an earlier call failed midway.
func (r *run) emitNewLetters(calls context.Context, job *pb.Job) error {
	calls, cancel := context.WithCancel(calls)
	defer cancel()
	pages, err := pb.NewJobServiceClient(r.client.Conn()).ReadDeadLetters(calls, &pb.ReadDeadLettersRequest{
		Id:   job.GetId(),
		From: r.letters.next,
	})
	for err == nil {
		var page *pb.ReadDeadLettersResponse
		page, err = pages.Recv()
		for _, letter := range page.GetLetters() {
			r.emitLetter(letter)
		}
		r.letters.next = max(r.letters.next, page.GetNext())
	}
	if !errors.Is(err, io.EOF) {
		return err
	}
	r.letters.records = recordsDeadLettered(job)
	return nil
}

func (r *run) emitLetter(letter *pb.DeadLetter) {
	letter.File = cmp.Or(r.copies[letter.GetFile()], letter.GetFile())
	if f := letter.GetFailure(); f != nil {
		f.Message = r.withNames(f.Message)
		f.Input = r.withNames(f.Input)
		note.Rename(r.withNames, f.Notes...)
	}
	r.emit(&pb.Event{Kind: &pb.Event_DeadLetter{DeadLetter: letter}})
}
