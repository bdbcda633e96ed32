package command

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// outFile is the file or folder that one invocation creates at {out}. It is the only entry of a lent folder.
type outFile struct {
	folder  *sandboxdir.Folder
	name    string
	premade bool
	files   []string // all its regular files, relative to folder; set after the invocation succeeds
}

func (o *outFile) path() string { return o.folder.Path(o.name) }

func (o *outFile) remove() {
	if o != nil {
		_ = o.folder.Discard() // ignore errors: the attempt's folder is removed later anyway
	}
}

// newLentFolder makes a folder for a program in the attempt's temporary folder.
func newLentFolder(a *processor.Attempt, prefix string) (*sandboxdir.Folder, error) {
	temp, err := a.TempDir()
	if err != nil {
		return nil, err
	}
	return sandboxdir.Make(temp, prefix)
}

func newOutFile(a *processor.Attempt, name string, isFolder bool) (o *outFile, err error) {
	name = strings.ToValidUTF8(name[max(len(name)-maxNameBytes, 0):], "")
	if strings.Trim(name, ".") == "" {
		name = "out"
	}
	o = &outFile{name: name, premade: isFolder}
	o.folder, err = newLentFolder(a, "out-")
	if err == nil && isFolder {
		err = o.folder.MkdirAll(name)
	}
	return o, err
}

// outName returns the base name of {out}. The name matters: programs choose their output format by it, and some
// write it into the file.
func outName(final string, out *placeholder.Out, v placeholder.Values) string {
	if final != "" && strings.HasSuffix(final, out.Extension) {
		return final
	}
	stem, _ := placeholder.SplitName(final)
	return cmp.Or(stem, v.Stem(), "out") + out.Extension
}

// list fills in o.files, and returns the names of any entries that the invocation left next to {out}. An error's text
// starts with a verb, as in "made …", because the caller prefixes it with the program's name.
func (o *outFile) list() (others []string, _ error) {
	made := false
	err := fs.WalkDir(o.folder, ".", func(name string, entry fs.DirEntry, err error) error {
		switch first, _, _ := strings.Cut(name, "/"); {
		case name == ".":
			return err
		case first != o.name:
			others = append(others, first)
			return nil
		case err != nil:
			return fmt.Errorf("made an output that can't be read: %w", err)
		case !utf8.ValidString(name):
			return fmt.Errorf("made %.200q, whose name is not UTF-8 text: rename it, or pack the folder with tar", name)
		case entry.Type().IsRegular():
			o.files = append(o.files, name)
		case !entry.IsDir():
			return fmt.Errorf("made {out}%s a link or a special file: write a copy, as with cp -L", name[len(first):])
		}
		made = made || name != o.name || !o.premade
		return nil
	})
	others = slices.Compact(others)
	switch {
	case err != nil, made:
		return others, err
	case len(others) > 0:
		return nil, fmt.Errorf("made %.100q in place of {out}, which ends in %q: if it adds the extension itself, give it {out.}", others[0], o.name)
	}
	return nil, errors.New("succeeded, but wrote nothing to {out}")
}

// maxPatterns is how many of the files beside {out} a note names.
const maxPatterns = 20

// longNumber matches a number such as a frame's or a process ID, but not that in an extension such as mp4.
var longNumber = regexp.MustCompile(`[0-9]{2,}`)

// patternsOf lists the names of the files that an invocation has left beside {out}. A * replaces long numbers, and the stem
// of one of the invocation's own names, so that all invocations of a program share one note.
func patternsOf(files []string, own ...string) string {
	var patterns []string
	for _, file := range files {
		for _, name := range own {
			stem, _ := placeholder.SplitName(name)
			rest, found := strings.CutPrefix(file, stem)
			hasStem := found && stem != "" && strings.IndexAny(rest, ".-_") == 0
			if hasStem {
				file = "*" + rest
			}
		}
		patterns = append(patterns, longNumber.ReplaceAllString(file, "*"))
	}
	slices.Sort(patterns)
	patterns = slices.Compact(patterns)
	if more := len(patterns) - maxPatterns; more > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(patterns[:maxPatterns], ", "), more)
	}
	return strings.Join(patterns, ", ")
}

// filler fills in the placeholders that differ from invocation to invocation, such as {out} and {%}. It also hands the file that
// an invocation writes at {out} to the next step.
type filler struct {
	*program
	attempt *processor.Attempt
	command *placeholder.Command
	names   placeholder.Names
	made    *outFile // the {out} of the latest invocation; nil if the command has no {out}
	// inFolder means that the current item is one of several files in a folder that the previous program made. Its
	// output is then only a part of the final output.
	inFolder bool
}

// busySlots holds the slot numbers that this worker's running processes have been given for the placeholder {%}.
var busySlots sync.Map

// takeSlot returns the lowest slot number that no other invocation of the step is using.
func (f *filler) takeSlot() (slot int, free func()) {
	type key struct {
		job, program string
		slot         int
	}
	for k := (key{f.attempt.JobID, f.name, 1}); ; k.slot++ {
		if _, isBusy := busySlots.LoadOrStore(k, true); !isBusy {
			return k.slot, func() { busySlots.Delete(k) }
		}
	}
}

// fill fills in the placeholders in the command's arguments, and calls run with the resulting launch. Afterwards
// it checks what the program wrote at {out}. The error may be a failedInvocation.
func (f *filler) fill(l launch, v placeholder.Values, run func(launch) error) (err error) {
	if f.command.UsesSlot() {
		slot, free := f.takeSlot()
		defer free()
		v.Slot = slot
	}
	if out := f.command.Out; out != nil {
		f.made.remove()
		f.made, err = newOutFile(f.attempt, outName(f.finalName(v), out, v), out.IsFolder)
		if err != nil {
			return err
		}
		v.Out = f.made.path()
		l.outFolder = f.made.folder.Path(".")
	}
	l.argv, err = f.command.Argv(v)
	if err != nil {
		return f.cantRun(err)
	}
	if err := run(l); err != nil || f.made == nil {
		return err
	}
	others, err := f.made.list()
	if err != nil {
		return f.failed(err.Error() + diskAdvice(f.attempt, ""))
	}
	if len(others) > 0 && f.attempt.Note != nil {
		f.attempt.Note(note.BesideOut.New("program", f.name, "files", patternsOf(others, f.made.name, v.Name())))
	}
	return nil
}

func (p *program) failed(reason any) error {
	return failedInvocation{processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s %v", p.name, reason)}
}

func (p *program) cantRun(reason any) error { return p.failed(fmt.Sprint("can't be run: ", reason)) }

// finalName returns the base name under which an invocation's {out} ends up in the output, or "" if that name isn't
// determined here.
func (f *filler) finalName(v placeholder.Values) string {
	switch {
	case f.inFolder && *f.command.Out == placeholder.Out{}:
		return v.Name()
	case !f.inFolder && f.step.GetOut() == workpb.OutUse_OUT_USE_RESULT:
		return filepath.Base(f.attempt.Output.Path())
	}
	return ""
}

// staysFile reports whether the step's {out} is passed on as a file, and not as text or records.
func (p *program) staysFile() bool {
	return p.step.GetOut() == workpb.OutUse_OUT_USE_RESULT || p.step.GetOut() == workpb.OutUse_OUT_USE_NEXT_PROGRAM
}

// passOut hands the {out} of a successful invocation to its consumer: the next program, the job's output, or the next
// step.
func (f *filler) passOut(ctx context.Context, v placeholder.Values, in processor.Input, to *invocationOutput) error {
	made := f.made
	f.made = nil
	use := f.step.GetOut()
	if use == workpb.OutUse_OUT_USE_NEXT_PROGRAM || use == workpb.OutUse_OUT_USE_PATHS {
		// Later steps read the files after this step has ended. The context lasts until those steps have ended too.
		context.AfterFunc(ctx, made.folder.Close)
	} else {
		defer made.remove()
	}
	switch use {
	case workpb.OutUse_OUT_USE_NEXT_PROGRAM:
		single := f.attempt.Single
		single.Folder = made.folder
		single.Made = made.name
		single.Names = f.names
		single.Values = v
		if len(in.Parts) == 1 && v.Paths {
			single.Item = cmp.Or(single.Item, in.Parts[0].Given)
		}
		single.Item = cmp.Or(single.Item, v.Describe())
		return nil
	case workpb.OutUse_OUT_USE_RESULT:
		return f.attempt.Output.Take(made.folder, made.name)
	}
	for _, name := range made.files {
		if err := f.passFile(ctx, made.folder, name, in, to); err != nil {
			return err
		}
	}
	return nil
}

// runWithStdin implements Run for a program that reads standard input and also uses the placeholder {out} or {%}.
func (p *program) runWithStdin(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) (err error) {
	f := &filler{program: p, attempt: a}
	values := placeholder.Values{Paths: true}
	f.command, err = placeholder.Parse(p.argv, jobspec.HasShell(p.step.GetOptions()), nil)
	if err != nil {
		return processor.Fatal("%s %v", p.name, err)
	}
	if len(in.Parts) == 1 {
		values.Whole = []string{in.Parts[0].Given}
		values.Dir = placeholder.DirOf(in.Parts[0].Name, in.DirFolder)
	}
	defer func() { f.made.remove() }()
	err = f.fill(launch{}, values, func(l launch) error { return p.runBatch(ctx, a, in, out, l) })
	if failed, ok := errors.AsType[failedInvocation](err); ok {
		return asFailedInvocation(failed.Failure)
	} else if err != nil || f.made == nil {
		return err
	}
	to := newInvocationOutput(p, a, out)
	defer to.close()
	to.tags = fileTags(in)
	return f.passOut(ctx, values, in, to)
}
