package command

import (
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file turns the files that a program writes at {out} into the next step's input. The placeholder {out} is a
// temporary path at which the program creates a file or a folder. There are two kinds of consumer:
//
//   - A step that reads data, such as a query, receives the files' content or descriptions (forwardOutFile).
//   - Another program is run once for each file, with the file as its item (runForPreviousOutFiles).

// forwardOutFile passes one file of {out} to the next step. Depending on the plan, it passes either the file's content
// or a record that describes the file.
func (e *placeholderExpander) forwardOutFile(
	ctx context.Context, folder *sandboxdir.Folder, name string, in processor.Input, to *invocationOutput,
) error {
	src := &pb.Source{MaxRecordBytes: &in.MaxRecordBytes}
	reportedName := name
	use := e.step.GetOut()
	switch {
	case use == workpb.OutUse_OUT_USE_PATHS:
		reportedName = folder.Path(name)
		fallthrough
	case use == workpb.OutUse_OUT_USE_WHOLE_FILES:
		src.Format = pb.Format_FORMAT_FILES
		src.MaxRecordBytes = new(max(in.MaxRecordBytes, source.MaxRecordBytes(&pb.Source{Format: pb.Format_FORMAT_FILES})))
	case e.step.GetOptions().GetOutputFormat() != pb.Format_FORMAT_ARROW:
		to.reset()
		if err := source.CopyProgramOutput(ctx, to, folder, name); err != nil {
			return err
		}
		if source.IsBinary(to.memoryBuffer) {
			return processor.Fatal("%s made %s, which is not text: with {out}.bin, the next step gets each file as one record", e.displayName, name)
		}
		return to.forward(nil)
	}

	// The remaining cases produce records: descriptions of the file, or the rows of an Arrow file.
	for batch, err := range source.ReadProgramOutput(ctx, src, folder, name, reportedName, use != workpb.OutUse_OUT_USE_PATHS) {
		if err != nil {
			return err
		}
		if err := to.out.WriteRecords(batch); err != nil {
			return err
		}
	}
	return nil
}

// runForPreviousOutFiles runs the program for each file that the previous program made. If these files are in a folder,
// their outputs are collected in a folder too. There is one exception: a program that writes the job's final output
// itself, such as tar, is run once for the whole folder.
func (b *perItemBatch) runForPreviousOutFiles(ctx context.Context) error {
	previous := *b.attempt.SingleItem
	if previous.IntermediateFolder == nil {
		return processor.Fatal("%s has no files of an earlier program", b.displayName)
	}
	b.setInputDir(previous.IntermediateFolder)
	input := &outArtifact{folder: previous.IntermediateFolder, name: previous.IntermediateName}
	_, err := input.scanAndValidate()
	if err != nil {
		return processor.Fatal("the program before %s %v", b.displayName, err)
	}
	if err := b.parseCommandForColumns(previous.PlaceholderNames); err != nil {
		return err
	}

	final := b.finalOutputName(previous.PlaceholderValues)
	writesFinalOutput := final != "" && strings.HasSuffix(final, b.commandTemplate.OutputTarget.Extension)
	if writesFinalOutput && !b.step.GetReadsStdin() {
		input.files = []string{input.name} // treat the whole folder as one item
	}
	b.isItemFromFolder = !slices.Equal(input.files, []string{input.name})
	if b.isItemFromFolder && b.forwardsOutAsFile() {
		b.combinedOutDir, err = newOutArtifact(b.attempt, input.name, true)
		if err != nil {
			return err
		}
	}

	for _, name := range input.files {
		if err := b.runForPreviousOutFile(ctx, name, previous); err != nil {
			return err
		}
	}
	if b.combinedOutDir == nil {
		return nil
	}

	// Pass the collected outputs on as if a single invocation had written them.
	b.latestOut.remove()
	b.latestOut = b.combinedOutDir
	b.combinedOutDir = nil
	return b.forwardOutArtifact(ctx, previous.PlaceholderValues, b.in, b.output)
}

// runForPreviousOutFile runs the program for one of the files that the previous program made.
func (b *perItemBatch) runForPreviousOutFile(ctx context.Context, name string, previous processor.SingleItemState) error {
	path := b.inputDir.Path(name)
	b.in.Parts = []processor.Part{{Name: path, UserPath: previous.DisplayName}}
	b.previousOutName = name

	// Give the program a decompressed copy of the file as its standard input, because the file may be compressed.
	if b.step.GetReadsStdin() {
		temp, err := b.attempt.TempDir()
		if err != nil {
			return err
		}
		text, err := os.CreateTemp(temp, "stdin-")
		if err != nil {
			return err
		}
		defer os.Remove(text.Name())
		defer text.Close()
		b.baseLaunch.stdin = text
		if err := source.CopyProgramOutput(ctx, text, b.inputDir, name); err != nil {
			return err
		}
	}

	return b.handleItem(ctx, inputItem{
		asBadRecord: func() *processor.BadRecord { return format.NewBadRecord("", -1, []byte(previous.DisplayName), "") },
		placeholderValues: func() (placeholder.Values, error) {
			return previous.PlaceholderValues.ForProducedFile(path, b.isItemFromFolder), nil
		},
	})
}

// newInPlaceEditCheck returns a check to call at the end of an invocation. The check fails if the program printed
// nothing, but changed its input file or wrote a file next to it, as sed -i and gzip do. The input is only a temporary
// file, so without the check that work would be lost, and the job's output would be empty.
func (b *perItemBatch) newInPlaceEditCheck() (check func() error) {
	if !b.step.GetGetsFiles() || b.commandTemplate.OutputTarget != nil {
		return func() error { return nil }
	}

	before, _ := b.inputDir.Lstat(b.previousOutName)
	siblingsBefore, _ := fs.ReadDir(b.inputDir, filepath.Dir(b.previousOutName))
	return func() error {
		if len(b.output.memoryBuffer) > 0 {
			return nil
		}

		after, _ := b.inputDir.Lstat(b.previousOutName)
		siblingsAfter, _ := fs.ReadDir(b.inputDir, filepath.Dir(b.previousOutName))
		isUnchanged := os.SameFile(before, after) && before.ModTime().Equal(after.ModTime()) && before.Size() == after.Size()
		isConsumed := after == nil && b.attempt.ItemOutput == nil // as by mv, in a job that needs no output
		hasNewSibling := slices.ContainsFunc(siblingsAfter, func(entry fs.DirEntry) bool {
			_, isOld := slices.BinarySearchFunc(siblingsBefore, entry.Name(), func(old fs.DirEntry, name string) int {
				return strings.Compare(old.Name(), name)
			})
			return !isOld && !isToolsOwnFile(entry.Name(), filepath.Base(b.previousOutName))
		})
		if (isUnchanged || isConsumed) && !hasNewSibling {
			return nil
		}
		return b.newInvocationError("printed nothing, and changed only temporary files: let it write to standard output or to {out}; " +
			"if you don't need the files, remove them in the command")
	}
}

// moveToCombinedOutDir moves the latest invocation's {out} into combinedOutDir. The output goes into the same subfolder
// as the invocation's input file had.
func (b *perItemBatch) moveToCombinedOutDir() error {
	_, inner, _ := strings.Cut(b.previousOutName, "/")
	for _, name := range append([]string{b.latestOut.name}, b.latestOut.companions...) {
		to := filepath.Join(b.combinedOutDir.name, filepath.Dir(inner), name)
		if _, err := b.combinedOutDir.folder.Lstat(to); err == nil {
			return processor.Fatal("%s would make %s for two files of one folder: give them different stems", b.displayName, name)
		}
		if err := b.latestOut.folder.Move(name, b.combinedOutDir.folder, to); err != nil {
			return err
		}
	}
	return nil
}
