package runner

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/source"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The values of Local.IfChanged.
const (
	// Keep keeps the finished batches, and runs the rest with the new code.
	Keep = "keep"
	// Restart discards the finished batches.
	Restart = "restart"
)

// fingerprint describes the code and the input that a job's finished batches depend on.
type fingerprint struct {
	Code  map[string]string // the version of each file
	Input string            // the hash of the files' names and versions
}

// fingerprintWith returns the fingerprint of a job's code and of the given input files.
func fingerprintWith(spec *pb.JobSpec, files []*workpb.Fragment) fingerprint {
	f := fingerprint{Code: map[string]string{}}
	for _, stage := range jobspec.Stages(spec) {
		for _, path := range codeFiles(stage) {
			f.Code[path] = fileVersion(path)
		}
	}
	for _, stage := range jobspec.Stages(spec) {
		if path, _, ok := jobspec.SplitPython(stage.GetPython()); ok {
			f.Code[path] = hashOf([]byte(cmp.Or(jobspec.Directive(stage, "version"), stage.GetPythonOptions().GetModule())))
		}
	}
	hash := sha256.New()
	for _, file := range files {
		fmt.Fprintln(hash, source.VersionOf(file), file.GetPath())
	}
	f.Input = fmt.Sprintf("%x", hash.Sum(nil))
	return f
}

// inputFiles lists the files of a job's input and tables. It ignores errors, because the job reports them when it
// runs.
func inputFiles(ctx context.Context, spec *pb.JobSpec) (files []*workpb.Fragment) {
	if len(spec.GetSource().GetFiles()) > 0 {
		files = filesIn(ctx, spec.GetSource(), spec.GetTimeZone())
	}
	for _, table := range catalog.Tables(ctx, spec) {
		files = append(files, filesIn(ctx, table.GetSource(), spec.GetTimeZone())...)
	}
	return files
}

// filesIn lists the files of a source. A Delta or Iceberg table counts as one file that is named after its
// snapshot.
func filesIn(ctx context.Context, src *pb.Source, zone string) []*workpb.Fragment {
	opened, _, _ := connector.Env{}.Open(ctx, src)
	if table, is := opened.(connector.Table); is {
		if s, err := table.Version(ctx, zone); err == nil {
			return []*workpb.Fragment{{Path: fmt.Sprint(s.GetId(), " ", s.GetVersion())}}
		}
	}
	files, _ := source.List(ctx, src, source.Options{Uncommitted: true, KeepPacked: true})
	return files
}

func hashOf(data []byte) string { return fmt.Sprintf("%x", sha256.Sum256(data)) }

// DefinitionsIn returns the current version of each given job file or query file. It skips paths that are not
// regular files.
func DefinitionsIn(paths ...string) (found []*journalpb.Definition) {
	for _, path := range paths {
		version := fileVersion(path)
		if path, err := filepath.Abs(path); version != "" && err == nil {
			found = append(found, &journalpb.Definition{Path: path, Version: version})
		}
	}
	return found
}

// maxHashedBytes is the size up to which a code file is compared by its content. Larger files are compared by size
// and modification time.
const maxHashedBytes = 4 << 20

// fileVersion returns a string that changes whenever the file changes. It is empty if there is no such file.
func fileVersion(path string) string {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() {
		return ""
	}
	if info.Size() <= maxHashedBytes {
		if sum, err := hashFile(path); err == nil {
			return fmt.Sprintf("%x", sum)
		}
	}
	return fmt.Sprint(info.Size(), info.ModTime().UnixNano())
}

// changedCode returns the code files whose version has changed.
func changedCode(before, now map[string]string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(before)), func(path string) bool {
		version, stillUsed := now[path]
		return !stillUsed || version == before[path]
	})
}

func (r *run) noteNewCode(files []string) {
	if len(files) > 0 {
		changes := strings.ReplaceAll(haveChanged(files), jobspec.ModuleUploadPrefix, "")
		r.notef("%s: finished batches keep their results, and the new code runs the rest", changes)
	}
}

// warnOfEditedCode warns if a code file no longer has the version that it had when the job started.
func (r *run) warnOfEditedCode(atStart map[string]string) {
	// Replacing this binary doesn't affect its running Go functions, and the job may itself have created a file.
	self, _ := os.Executable()
	isHarmless := func(path string) bool { return path == self || atStart[path] == "" }
	if edited := slices.DeleteFunc(changedCode(atStart, fingerprintWith(r.spec, nil).Code), isHarmless); len(edited) > 0 {
		r.notice(note.CodeEdited.New("changes", haveChanged(edited)))
	}
}

func haveChanged(names []string) string {
	const maxListBytes = 300
	if len(names) == 1 {
		return names[0] + " has changed"
	}
	return protocol.Clip(strings.Join(names[:len(names)-1], ", "), maxListBytes) + " and " + names[len(names)-1] + " have changed"
}

// pythonFiles returns the absolute path of each Python stage's file. It skips stages whose source text came with
// the job.
func pythonFiles(spec *pb.JobSpec, workDir string) map[string]string {
	files := map[string]string{}
	for _, stage := range jobspec.Stages(spec) {
		if path, _, ok := jobspec.SplitPython(stage.GetPython()); ok && FileVersion(path) != "" {
			if text, _ := readModule(path); text == stage.GetPythonOptions().GetModule() {
				files[stage.GetPython()] = absolute(workDir, path)
			}
		}
	}
	return files
}

// readModule reads a Python file. It truncates an oversized file, to a size that jobspec.Check still refuses.
func readModule(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, jobspec.MaxInlineBytes+1))
	return string(text), err
}
