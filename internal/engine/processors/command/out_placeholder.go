package command

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file implements the placeholder {out}, with which a program writes its result to a path instead of to standard
// output. Each invocation goes through these steps:
//
//  1. expandAndRun creates an empty temporary folder, and substitutes a path in that folder for {out}.
//  2. After the program has succeeded, scanAndValidate checks that it has created a file or folder at that path,
//     and adoptCompanions that nothing beside it would be lost.
//  3. forwardOutArtifact hands the result to the next program, the job's output or the next step.
//
// Every retry gets a new folder, so the partial output of a failed invocation is never used.

// outArtifact is the file or folder that one invocation creates at {out}, in a temporary folder that the program can
// access.
type outArtifact struct {
	folder          *sandboxdir.Folder
	name            string
	isPrecreatedDir bool
	files           []string // all its regular files, relative to folder; set after the invocation succeeds
	// companions lists the entries whose names extend that of {out}, such as a.bam.bai, if they are delivered with it.
	companions []string
}

func (o *outArtifact) path() string { return o.folder.Path(o.name) }

func (o *outArtifact) remove() {
	if o != nil {
		_ = o.folder.Discard() // ignore errors: the attempt's folder is removed later anyway
	}
}

// newProgramTempDir makes a folder for a program in the attempt's temporary folder.
func newProgramTempDir(a *processor.Attempt, prefix string) (*sandboxdir.Folder, error) {
	temp, err := a.TempDir()
	if err != nil {
		return nil, err
	}
	return sandboxdir.MakeTemp(temp, prefix)
}

// newOutArtifact creates the temporary folder for an {out} with the given name. If isFolder is set, it also creates
// {out} itself, as an empty folder. A name that is too long loses its beginning, so that it keeps its extension.
func newOutArtifact(a *processor.Attempt, name string, isFolder bool) (o *outArtifact, err error) {
	name = strings.ToValidUTF8(name[max(len(name)-maxFileNameBytes, 0):], "")
	if strings.Trim(name, ".") == "" {
		name = "out"
	}

	o = &outArtifact{name: name, isPrecreatedDir: isFolder}
	o.folder, err = newProgramTempDir(a, "out-")
	if err != nil {
		return o, err
	}
	if isFolder {
		err = o.folder.MkdirAll(name)
	}
	return o, err
}

// outBaseName returns the base name of {out}. The name matters: programs choose their output format by it, and some
// write it into the file.
func outBaseName(final string, out *placeholder.OutputTarget, v placeholder.Values) string {
	if final != "" && strings.HasSuffix(final, out.Extension) {
		return final
	}
	stem, _ := placeholder.SplitFileName(final)
	return cmp.Or(stem, v.FileStem(), "out") + out.Extension
}

// scanAndValidate fills in o.files, and returns the names of any files, and folders with files, that the invocation left
// next to {out}. It omits those that tools create for themselves. An error's text starts with a verb, as in
// "made …", because the caller prefixes it with the program's name.
func (o *outArtifact) scanAndValidate() (strayFiles []string, _ error) {
	made := false // the program has created something at or below {out}
	err := fs.WalkDir(o.folder, ".", func(name string, entry fs.DirEntry, err error) error {
		switch first, _, _ := strings.Cut(name, "/"); {
		case name == ".":
			return err
		case first != o.name:
			if !entry.IsDir() && !isToolsOwnFile(first, o.name) {
				strayFiles = append(strayFiles, first)
			}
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
		isOurOwnDir := name == o.name && o.isPrecreatedDir
		made = made || !isOurOwnDir
		return nil
	})

	strayFiles = slices.Compact(strayFiles)
	switch {
	case err != nil, made:
		return strayFiles, err
	case len(strayFiles) > 0:
		return nil, fmt.Errorf("made %.100q in place of {out}, which ends in %q: if it adds the extension itself, give it {out.}", strayFiles[0], o.name)
	}
	return nil, errors.New("succeeded, but wrote nothing to {out}")
}

// isToolsOwnFile reports whether an entry beside the file mainName is one that no user will miss. A hidden name doesn't
// show that if it merely extends a hidden mainName, as .env.idx does.
func isToolsOwnFile(name, mainName string) bool {
	return sandboxdir.IsHiddenOrCache(name) && !strings.HasPrefix(name, mainName)
}

// adoptCompanions adds the entries beside {out} to o.companions. It fails if an entry would be lost instead, either
// because its name doesn't extend that of {out}, or because the job has no place for it. The error's text is as in
// scanAndValidate.
func (o *outArtifact) adoptCompanions(names []string, isNamedOutput bool) error {
	for _, name := range names {
		extendsName := strings.HasPrefix(name, o.name)
		if !extendsName || !isNamedOutput {
			remedy := "write all files into the folder {out}, as in {out}/NAME"
			if extendsName {
				remedy = "save both with --output-name, or " + remedy
			}
			return fmt.Errorf("also made %.100q beside {out}, where it would be deleted: %s; if you don't need the file, remove it in the command",
				name, remedy)
		}
		if _, err := (&outArtifact{folder: o.folder, name: name}).scanAndValidate(); err != nil {
			return fmt.Errorf("also made %.100q, which can't be saved: it %w", name, err)
		}
		o.companions = append(o.companions, name)
	}
	return nil
}

// placeholderExpander fills in the placeholders that differ from invocation to invocation, such as {out} and {%}. It
// also hands the file that an invocation writes at {out} to the next step.
type placeholderExpander struct {
	*program
	attempt         *processor.Attempt
	commandTemplate *placeholder.Command
	columnNames     placeholder.ColumnNames
	latestOut       *outArtifact // the {out} of the latest invocation; nil if the command has no {out}
	// isItemFromFolder means that the current item is one of several files in a folder that the previous program made.
	// Its output is then only a part of the final output.
	isItemFromFolder bool
}

// slotNumbersInUse holds the slot numbers that this worker's running processes have been given for the placeholder {%}.
var slotNumbersInUse sync.Map

// acquireSlotNumber returns the lowest slot number that no other invocation of the step is using.
func (e *placeholderExpander) acquireSlotNumber() (slot int, free func()) {
	type key struct {
		job, program string
		slot         int
	}
	for k := (key{e.attempt.JobID, e.displayName, 1}); ; k.slot++ {
		if _, isBusy := slotNumbersInUse.LoadOrStore(k, true); !isBusy {
			return k.slot, func() { slotNumbersInUse.Delete(k) }
		}
	}
}

// expandAndRun fills in the placeholders in the command's arguments, and calls run with the resulting launch.
// Afterwards it checks what the program wrote at {out}. The error may be an invocationError.
func (e *placeholderExpander) expandAndRun(launch launchSpec, v placeholder.Values, run func(launchSpec) error) (err error) {
	if e.commandTemplate.UsesSlotNumber() {
		slot, free := e.acquireSlotNumber()
		defer free()
		v.SlotNumber = slot
	}
	if out := e.commandTemplate.OutputTarget; out != nil {
		e.latestOut.remove()
		e.latestOut, err = newOutArtifact(e.attempt, outBaseName(e.finalOutputName(v), out, v), out.IsFolder)
		if err != nil {
			return err
		}
		v.OutputPath = e.latestOut.path()
		launch.outFolder = e.latestOut.folder.Path(".")
	}
	launch.argv, err = e.commandTemplate.Argv(v)
	if err != nil {
		return e.newCannotRunError(err)
	}

	if err := run(launch); err != nil || e.latestOut == nil {
		return err
	}

	strayFiles, err := e.latestOut.scanAndValidate()
	if err != nil {
		return e.newInvocationError(err.Error() + fullDiskHint(e.attempt, ""))
	}
	if err := e.latestOut.adoptCompanions(strayFiles, e.step.GetOut() == workpb.OutUse_OUT_USE_RESULT); err != nil {
		return e.newInvocationError(err)
	}
	return nil
}

func (p *program) newInvocationError(reason any) error {
	return invocationError{processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s %v", p.displayName, reason)}
}

func (p *program) newCannotRunError(reason any) error {
	return p.newInvocationError(fmt.Sprint("can't be run: ", reason))
}

// finalOutputName returns the base name under which an invocation's {out} ends up in the output, or "" if that name
// isn't determined here.
func (e *placeholderExpander) finalOutputName(v placeholder.Values) string {
	switch {
	case e.isItemFromFolder && *e.commandTemplate.OutputTarget == placeholder.OutputTarget{}: // a plain {out} keeps the input's name
		return v.FileName()
	case !e.isItemFromFolder && e.step.GetOut() == workpb.OutUse_OUT_USE_RESULT:
		return filepath.Base(e.attempt.ItemOutput.Path())
	}
	return ""
}

// forwardsOutAsFile reports whether the step's {out} is passed on as a file, and not as text or records.
func (p *program) forwardsOutAsFile() bool {
	return p.step.GetOut() == workpb.OutUse_OUT_USE_RESULT || p.step.GetOut() == workpb.OutUse_OUT_USE_NEXT_PROGRAM
}

// forwardOutArtifact hands the {out} of a successful invocation to its consumer: the next program, the job's output, or
// the next step.
func (e *placeholderExpander) forwardOutArtifact(
	ctx context.Context, v placeholder.Values, in processor.Input, to *invocationOutput,
) error {
	made := e.latestOut
	e.latestOut = nil
	use := e.step.GetOut()
	if use == workpb.OutUse_OUT_USE_NEXT_PROGRAM || use == workpb.OutUse_OUT_USE_PATHS {
		// Later steps read the files after this step has ended. The context lasts until those steps have ended too.
		context.AfterFunc(ctx, made.folder.Close)
	} else {
		defer made.remove()
	}

	switch use {
	case workpb.OutUse_OUT_USE_NEXT_PROGRAM:
		single := e.attempt.SingleItem
		single.IntermediateFolder = made.folder
		single.IntermediateName = made.name
		single.PlaceholderNames = e.columnNames
		single.PlaceholderValues = v
		if len(in.Parts) == 1 && v.IsFilePath {
			single.DisplayName = cmp.Or(single.DisplayName, in.Parts[0].UserPath)
		}
		single.DisplayName = cmp.Or(single.DisplayName, v.FormatItem())
		return nil
	case workpb.OutUse_OUT_USE_RESULT:
		return e.attempt.ItemOutput.CopyFrom(made.folder, made.name, made.companions)
	}

	for _, name := range made.files {
		if err := e.forwardOutFile(ctx, made.folder, name, in, to); err != nil {
			return err
		}
	}
	return nil
}

// runStdinWithPlaceholders implements Run for a program that reads standard input and also uses the placeholder {out}
// or {%}.
func (p *program) runStdinWithPlaceholders(
	ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output,
) (err error) {
	expander := &placeholderExpander{program: p, attempt: a}
	values := placeholder.Values{IsFilePath: true}
	expander.commandTemplate, err = placeholder.Parse(p.argv, jobspec.RunsInShell(p.step.GetOptions()), nil)
	if err != nil {
		return processor.Fatal("%s %v", p.displayName, err)
	}
	if len(in.Parts) == 1 {
		values.WholeItem = []string{in.Parts[0].UserPath}
		values.Dir = placeholder.RelativeDir(in.Parts[0].Name, in.DirPlaceholderBase)
	}

	defer func() { expander.latestOut.remove() }()
	err = expander.expandAndRun(launchSpec{}, values, func(launch launchSpec) error { return p.runBatch(ctx, a, in, out, launch) })
	if failed, ok := errors.AsType[invocationError](err); ok {
		return markAsFailedInvocation(failed.Failure)
	}
	if err != nil || expander.latestOut == nil {
		return err
	}

	to := newInvocationOutput(p, a, out)
	defer to.close()
	to.tags = fileTags(in)
	return expander.forwardOutArtifact(ctx, values, in, to)
}
