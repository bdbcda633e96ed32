package sink

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// A commit to a StagedTarget runs as two batches. The list phase collects the files of the accepted attempts and
// outputs a commit list (PlanCommit). The place phase applies that list (ApplyCommit). The coordinator logs the list in
// between, so every attempt at the second phase places the same files.

// BookmarkChangesTable is the table name under which a commit step reads the outputs of BookmarkDraft.change_stages.
const BookmarkChangesTable = "bookmark"

// runPlacePhase reads a commit list from the step's input, and passes the list to apply.
func runPlacePhase(ctx context.Context, in processor.Input, apply func(*workpb.CommitList) error) error {
	list := &workpb.CommitList{}
	err := readEachPart(ctx, in.Parts, func(from io.Reader) error {
		text, err := io.ReadAll(from)
		return errors.Join(err, proto.Unmarshal(text, list))
	})
	if err != nil {
		return fmt.Errorf("read the commit plan: %w", err)
	}
	return apply(list)
}

// readBookmarkChanges reads the bookmark's changes from BookmarkChangesTable. It returns nil if the stage has no such
// table.
func readBookmarkChanges(ctx context.Context, a *processor.Attempt) (all []*workpb.BookmarkChange, err error) {
	at := slices.IndexFunc(a.UpstreamInputs, func(r processor.UpstreamInput) bool { return r.TableName == BookmarkChangesTable })
	if at < 0 {
		return nil, nil
	}
	err = readEachPart(ctx, a.UpstreamInputs[at].Parts, func(from io.Reader) error {
		changes, err := bookmark.ReadChanges(from)
		all = append(all, changes...)
		return err
	})
	return all, err
}

// runListPhase turns the outputs of the winning attempts into a commit list.
func runListPhase(ctx context.Context, to StagedTarget, a *processor.Attempt, in processor.Input, out processor.Output) error {
	var files []*workpb.OutputFile
	err := readEachPart(ctx, in.Parts, func(from io.Reader) (err error) {
		files, err = decodeOutputFiles(from, files)
		return err
	})
	if err != nil {
		return fmt.Errorf("read the list of output files: %w", err)
	}

	list, err := to.PlanCommit(ctx, files)
	if err != nil {
		return err
	}
	if folder, ok := to.(interface{ noOutputFileNote() *pb.Note }); ok && len(files) == 0 && a.EmitNote != nil {
		if n := folder.noOutputFileNote(); n != nil {
			a.EmitNote(n)
		}
	}
	list.BookmarkChanges, err = readBookmarkChanges(ctx, a)
	if err != nil {
		return err
	}

	text, err := proto.Marshal(list)
	if err != nil {
		return err
	}
	_, err = out.Write(text)
	return err
}

// readEachPart opens the parts in order, and calls read for each of them.
func readEachPart(ctx context.Context, parts []processor.Part, read func(io.Reader) error) error {
	for _, part := range parts {
		from, err := part.OpenText(ctx)
		if err != nil {
			return err
		}
		if err := errors.Join(read(from), from.Close()); err != nil {
			return err
		}
	}
	return nil
}

// decodeOutputFiles reads the file descriptions in a batch's output, and appends them to files.
func decodeOutputFiles(from io.Reader, files []*workpb.OutputFile) ([]*workpb.OutputFile, error) {
	for all := bufio.NewReaderSize(from, 256); ; { // a small buffer is enough, because most outputs describe one file
		file := &workpb.OutputFile{}
		if err := protodelim.UnmarshalFrom(all, file); err == io.EOF {
			return files, nil
		} else if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
}
