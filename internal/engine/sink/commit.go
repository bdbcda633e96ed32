package sink

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// NewCommit makes the step for one phase of a commit.
func NewCommit(to Target, step *workpb.CommitStep) processor.StepFunc {
	if step.GetPhase() == workpb.CommitPhase_COMMIT_PHASE_PLACE {
		return NewPlaceStep(to.Place)
	}
	return func(ctx context.Context, _ *processor.Attempt, in processor.Input, out processor.Output) error {
		return listStep(ctx, to, in, out)
	}
}

// NewPlaceStep makes a step that calls place with the commit list that is its input.
func NewPlaceStep(place func(context.Context, *workpb.CommitList) error) processor.StepFunc {
	return func(ctx context.Context, _ *processor.Attempt, in processor.Input, _ processor.Output) error {
		list := &workpb.CommitList{}
		err := each(ctx, in.Parts, func(from io.Reader) error {
			text, err := io.ReadAll(from)
			return errors.Join(err, proto.Unmarshal(text, list))
		})
		if err != nil {
			return fmt.Errorf("read the commit plan: %w", err)
		}
		return place(ctx, list)
	}
}

// listStep turns the winners' outputs into a commit list.
func listStep(ctx context.Context, to Target, in processor.Input, out processor.Output) error {
	var files []*workpb.OutputFile
	err := each(ctx, in.Parts, func(from io.Reader) (err error) {
		files, err = decode(from, files)
		return err
	})
	if err != nil {
		return fmt.Errorf("read the list of output files: %w", err)
	}
	list, err := to.List(ctx, files)
	if err != nil {
		return err
	}
	text, err := proto.Marshal(list)
	if err == nil {
		_, err = out.Write(text)
	}
	return err
}

// each reads parts one after the other.
func each(ctx context.Context, parts []processor.Part, read func(io.Reader) error) error {
	for _, part := range parts {
		from, err := part.Open(ctx)
		if err != nil {
			return err
		}
		if err := errors.Join(read(from), from.Close()); err != nil {
			return err
		}
	}
	return nil
}

// decode appends the files that a batch's output describes.
func decode(from io.Reader, files []*workpb.OutputFile) ([]*workpb.OutputFile, error) {
	for all := bufio.NewReaderSize(from, 256); ; { // most lists have one file
		file := &workpb.OutputFile{}
		if err := protodelim.UnmarshalFrom(all, file); err == io.EOF {
			return files, nil
		} else if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
}
