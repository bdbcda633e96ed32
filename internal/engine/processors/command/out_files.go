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
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file turns the files that a program writes at {out} into the next step's input.

// passFile passes one file of {out} to the next step. Depending on the plan, it passes either the file's content
// or a record that describes the file.
func (f *filler) passFile(ctx context.Context, folder *sandboxdir.Folder, name string, in processor.Input, to *invocationOutput) error {
	src := &pb.Source{MaxRecordBytes: &in.MaxRecordBytes}
	shown := name
	use := f.step.GetOut()
	switch {
	case use == workpb.OutUse_OUT_USE_PATHS:
		shown = folder.Path(name)
		fallthrough
	case use == workpb.OutUse_OUT_USE_WHOLE_FILES:
		src.Format, src.MaxRecordBytes = pb.Format_FORMAT_FILES, new(max(
			in.MaxRecordBytes, source.MaxRecordBytes(&pb.Source{Format: pb.Format_FORMAT_FILES}),
		))
	case f.step.GetOptions().GetOutputFormat() != pb.Format_FORMAT_ARROW:
		to.reset()
		if err := source.CopyMade(ctx, to, folder, name); err != nil {
			return err
		}
		if source.IsBinary(to.start) {
			return processor.Fatal("%s made %s, which is not text: with {out}.bin, the next step gets each file as one record", f.name, name)
		}
		return to.pass(nil)
	}
	for batch, err := range source.MadeRecords(ctx, src, folder, name, shown, use != workpb.OutUse_OUT_USE_PATHS) {
		if err == nil {
			err = to.out.WriteRecords(batch)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// runMade runs the program for each file that the previous program made. If these files are in a folder, their
// outputs are collected in a folder too. There is one exception: a program that writes the job's final output
// itself, such as tar, is run once for the whole folder.
func (r *invocations) runMade(ctx context.Context) error {
	previous := *r.attempt.Single
	if previous.Folder == nil {
		return processor.Fatal("%s has no files of an earlier program", r.name)
	}
	r.setInput(previous.Folder)
	input := &outFile{folder: previous.Folder, name: previous.Made}
	_, err := input.list()
	if err != nil {
		return processor.Fatal("the program before %s %v", r.name, err)
	}
	if err := r.setNames(previous.Names); err != nil {
		return err
	}
	if final := r.finalName(previous.Values); final != "" && strings.HasSuffix(final, r.command.Out.Extension) && !r.step.GetReadsStdin() {
		input.files = []string{input.name}
	}
	r.inFolder = !slices.Equal(input.files, []string{input.name})
	if r.inFolder && r.staysFile() {
		r.gathered, err = newOutFile(r.attempt, input.name, true)
		if err != nil {
			return err
		}
	}
	for _, name := range input.files {
		if err := r.runMadeFile(ctx, name, previous); err != nil {
			return err
		}
	}
	if r.gathered == nil {
		return nil
	}
	r.made.remove()
	r.made = r.gathered
	r.gathered = nil
	return r.passOut(ctx, previous.Values, r.in, r.output)
}

func (r *invocations) runMadeFile(ctx context.Context, name string, previous processor.Single) error {
	path := r.input.Path(name)
	r.in.Parts = []processor.Part{{Name: path, Given: previous.Item}}
	r.madeName = name
	// Give the program a decompressed copy of the file as its standard input, because the file may be compressed.
	if r.step.GetReadsStdin() {
		temp, err := r.attempt.TempDir()
		if err != nil {
			return err
		}
		text, err := os.CreateTemp(temp, "stdin-")
		if err != nil {
			return err
		}
		defer os.Remove(text.Name())
		defer text.Close()
		r.launch.stdin = text
		if err := source.CopyMade(ctx, text, r.input, name); err != nil {
			return err
		}
	}
	return r.take(ctx, item{
		record: func() *processor.BadRecord { return format.NewBadRecord("", -1, []byte(previous.Item), "") },
		values: func() (placeholder.Values, error) { return previous.Values.WithFile(path, r.inFolder), nil },
	})
}

// watchInput returns a check to call at the end of an invocation. The check fails if the program printed nothing, but
// changed its input file or wrote a file next to it, as sed -i and gzip do. The input is only a temporary file, so
// without the check that work would be lost, and the job's output would be empty.
func (r *invocations) watchInput() (check func() error) {
	if !r.step.GetGetsFiles() || r.command.Out != nil || r.attempt.Output == nil {
		return func() error { return nil }
	}
	before, _ := r.input.Lstat(r.madeName)
	beside, _ := fs.ReadDir(r.input, filepath.Dir(r.madeName))
	return func() error {
		after, _ := r.input.Lstat(r.madeName)
		now, _ := fs.ReadDir(r.input, filepath.Dir(r.madeName))
		isSame := os.SameFile(before, after) && before.ModTime().Equal(after.ModTime()) && len(now) == len(beside)
		if isSame || len(r.output.start) > 0 {
			return nil
		}
		return r.failed("printed nothing, and changed only temporary files: let it write to standard output or to {out}")
	}
}

// gather moves the latest invocation's {out} into the folder r.gathered. The output goes into the same subfolder as the
// invocation's input file had.
func (r *invocations) gather() error {
	_, inner, _ := strings.Cut(r.madeName, "/")
	to := filepath.Join(r.gathered.name, filepath.Dir(inner), r.made.name)
	if _, err := r.gathered.folder.Lstat(to); err == nil {
		return processor.Fatal("%s would make %s for two files of one folder: give them different stems", r.name, r.made.name)
	}
	return r.made.folder.Move(r.made.name, r.gathered.folder, to)
}
