package coordinator

import (
	"context"
	"fmt"
	"hash/fnv"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// letterReading is one client's read of a job's dead letters. It covers the letters that existed when the read
// began.
type letterReading struct {
	l  *leader
	id model.JobID
	// version is the lettersVersion of the letters sent so far. It is nil until the first letter is sent.
	version *uint64
	from    model.Position       // the start of the read
	at      model.Position       // the end of the parts found so far
	end     model.Position       // the end of the read
	gone    batching.PositionSet // letters that were retried
	deliver func(*pb.ReadDeadLettersResponse) error

	waiting *pb.ReadDeadLettersResponse
	bytes   int // the size of the message in the field waiting
	buffer  frameBuffer
}

// letterPart is an output that contains dead letters. Its field named from holds the number of its first letter.
type letterPart struct {
	*workpb.Output
	from model.Position
}

// letters streams a job's dead letters.
func (l *leader) letters(
	ctx context.Context,
	id model.JobID,
	request *pb.ReadDeadLettersRequest,
	deliver func(*pb.ReadDeadLettersResponse) error,
) error {
	from := model.Position(max(request.GetFrom(), 0))
	r := &letterReading{
		l:       l,
		id:      id,
		version: request.Version,
		from:    from,
		at:      from,
		deliver: deliver,
		waiting: &pb.ReadDeadLettersResponse{},
	}
	r.buffer = l.c.newFrameBuffer(ctx)
	defer r.buffer.close()
	parts, err := askJob(ctx, l, id, func(sj *state.Job) ([]letterPart, error) {
		r.end = sj.DeadLetters.PositionCount
		r.gone.List = slices.Clone(sj.RetriedDeadLetters.List)
		if r.version == nil {
			r.version = proto.Uint64(lettersVersion(sj))
		}
		return r.find()
	})
	for err == nil && len(parts) > 0 {
		for _, part := range parts {
			if err := r.pass(ctx, part); err != nil {
				return l.orChanged(ctx, err, r.check)
			}
		}
		parts, err = askAgain(ctx, l, r.find)
	}
	if err != nil {
		return err
	}
	return r.send()
}

// lettersVersion returns a version number for a job's list of dead letters. The version changes when letters leave
// the list or return to it, but not when new letters are appended.
func lettersVersion(sj *state.Job) uint64 {
	h := fnv.New64a()
	dropped := sj.DeadLetters.PositionCount - sj.DeadLetters.DoneRanges.PositionCount
	fmt.Fprintln(h, sj.ReopenedAt, sj.DeadLetterRetryCount, sj.TypeWideningFailure != nil, dropped, sj.RetriedDeadLetters.List)
	return h.Sum64()
}

// check returns an error if the dead letters have been deleted or changed since the client began to read them. It
// runs in the owner goroutine.
func (r *letterReading) check() error {
	switch sj := r.l.ledger.State().Job(r.id); {
	case sj == nil:
		return r.l.unknown(r.id)
	case lettersVersion(sj) != *r.version:
		return rpc.Errorf(api.Conflict, "the dead letters of job %s were retried or dropped while you were reading them; read them again", r.l.names.name(r.id))
	}
	return nil
}

// find returns the next outputs that contain dead letters, or an empty list at the end of the read. It runs in the
// owner goroutine. It never returns an output twice, because only the job's last such output can still grow.
func (r *letterReading) find() (parts []letterPart, err error) {
	if err := r.check(); err != nil {
		return nil, err
	}
	sj := r.l.ledger.State().Job(r.id)
	list := sj.DeadLetters.DoneRanges.List
	for i := sj.DeadLetters.DoneRanges.FirstEndingAfter(r.at); r.at < r.end && i < len(list) && list[i].From < r.end && len(parts) < partsAtOnce; i++ {
		parts = append(parts, letterPart{list[i].Value, list[i].From})
		r.at = list[i].To
	}
	return parts, nil
}

// pass sends the letters of a part. It skips letters that were retried, and letters that the client already has.
func (r *letterReading) pass(ctx context.Context, p letterPart) error {
	number := p.from
	return r.l.c.frames(ctx, p.Output, &r.buffer, func(frame []byte) error {
		if frame == nil {
			return nil
		}
		number++
		if number <= r.from || r.gone.Overlaps(number-1, number) {
			return nil
		}
		letter := &pb.DeadLetter{}
		if err := proto.Unmarshal(frame, letter); err != nil {
			return damaged(p.Output, err)
		}
		err := r.add(letter, len(frame))
		r.waiting.Next = int64(number)
		return err
	})
}

// add adds a dead letter to the pending message. If that message is full, add first sends it and starts a new
// message.
func (r *letterReading) add(letter *pb.DeadLetter, size int) error {
	if r.bytes > 0 && r.bytes+size > maxData {
		if err := r.send(); err != nil {
			return err
		}
	}
	r.waiting.Letters = append(r.waiting.Letters, letter)
	r.bytes += size
	return nil
}

func (r *letterReading) send() error {
	if len(r.waiting.GetLetters()) == 0 {
		return nil
	}
	r.waiting.Version = *r.version
	err := r.deliver(r.waiting)
	r.waiting = &pb.ReadDeadLettersResponse{}
	r.bytes = 0
	return err
}
