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

// A job that is resumed keeps the results of its finished batches, even if its code or input has changed since. This
// file detects such changes, so that the runner can warn the user or start over. It does so by comparing a fingerprint
// of the current files with the one in the job's journal.

// The values of LocalConfig.IfChanged.
const (
	// IfChangedKeep keeps the finished batches, and runs the rest with the new code.
	IfChangedKeep = "keep"
	// IfChangedRestart discards the finished batches.
	IfChangedRestart = "restart"
)

// jobFingerprint describes the code and the input that a job's finished batches depend on.
type jobFingerprint struct {
	CodeVersionsByPath map[string]string // the version of each file
	InputHash          string            // the hash of the files' names and versions
}

// computeFingerprint returns the fingerprint of a job's code and of the given input files.
func computeFingerprint(spec *pb.JobSpec, files []*workpb.Fragment) jobFingerprint {
	f := jobFingerprint{CodeVersionsByPath: map[string]string{}}
	for _, stage := range jobspec.FlattenedStages(spec) {
		for _, path := range codeFiles(stage) {
			f.CodeVersionsByPath[path] = fileContentVersion(path)
		}
	}

	// A Python stage runs the source text in the spec, so its version comes from there rather than from the file.
	for _, stage := range jobspec.FlattenedStages(spec) {
		if path, _, ok := jobspec.ParsePythonReference(stage.GetPython()); ok {
			versionOrSource := cmp.Or(jobspec.ModuleDirectiveValue(stage, "version"), stage.GetPythonOptions().GetModule())
			f.CodeVersionsByPath[path] = sha256Hex([]byte(versionOrSource))
		}
	}

	hash := sha256.New()
	for _, file := range files {
		fmt.Fprintln(hash, source.FileVersion(file), file.GetPath())
	}
	f.InputHash = fmt.Sprintf("%x", hash.Sum(nil))
	return f
}

// listInputFiles lists the files of a job's input and tables. It ignores errors, because the job reports them when it
// runs.
func listInputFiles(ctx context.Context, spec *pb.JobSpec) (files []*workpb.Fragment) {
	if len(spec.GetSource().GetFiles()) > 0 {
		files = listSourceFiles(ctx, spec.GetSource(), spec.GetTimeZone())
	}
	for _, table := range catalog.JobTables(ctx, spec) {
		files = append(files, listSourceFiles(ctx, table.GetSource(), spec.GetTimeZone())...)
	}
	return files
}

// listSourceFiles lists the files of a source. A Delta or Iceberg table counts as one file that is named after its
// snapshot.
func listSourceFiles(ctx context.Context, src *pb.Source, zone string) []*workpb.Fragment {
	opened, _, _ := connector.Env{}.OpenSource(ctx, src)
	if table, ok := opened.(connector.LakehouseSource); ok {
		if s, err := table.Version(ctx, zone); err == nil {
			return []*workpb.Fragment{{Path: fmt.Sprint(s.GetId(), " ", s.GetVersion())}}
		}
	}

	files, _ := source.List(ctx, src, source.Options{IncludeUncommitted: true, ListArchivesAsFiles: true})
	return files
}

func sha256Hex(data []byte) string { return fmt.Sprintf("%x", sha256.Sum256(data)) }

// DefinitionFileVersions returns the current version of each given job file or query file. It skips paths that are not
// regular files.
func DefinitionFileVersions(paths ...string) (found []*journalpb.Definition) {
	for _, path := range paths {
		version := fileContentVersion(path)
		if path, err := filepath.Abs(path); version != "" && err == nil {
			found = append(found, &journalpb.Definition{Path: path, Version: version})
		}
	}
	return found
}

// maxHashedBytes is the size up to which a code file is compared by its content. Larger files are compared by size
// and modification time.
const maxHashedBytes = 4 << 20

// fileContentVersion returns a string that changes whenever the file changes. It is empty if there is no such file.
func fileContentVersion(path string) string {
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

// changedCodeFiles returns the code files whose version has changed.
func changedCodeFiles(before, now map[string]string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(before)), func(path string) bool {
		version, stillUsed := now[path]
		return !stillUsed || version == before[path]
	})
}

// notifyCodeChanged tells the user which code files of a resumed job have changed, if any.
func (r *jobRun) notifyCodeChanged(files []string) {
	if len(files) > 0 {
		changes := strings.ReplaceAll(formatChangedFiles(files), jobspec.ModuleUploadPrefix, "")
		r.emitNoticef("%s: finished batches keep their results, and the new code runs the rest", changes)
	}
}

// warnOfEditedCode warns if a code file no longer has the version that it had when the job started.
func (r *jobRun) warnOfEditedCode(atStart map[string]string) {
	// Replacing this binary doesn't affect its running Go functions, and the job may itself have created a file.
	self, _ := os.Executable()
	isHarmless := func(path string) bool { return path == self || atStart[path] == "" }

	changed := changedCodeFiles(atStart, computeFingerprint(r.spec, nil).CodeVersionsByPath)
	if edited := slices.DeleteFunc(changed, isHarmless); len(edited) > 0 {
		r.emitAsNotice(note.CodeEdited.New("changes", formatChangedFiles(edited)))
	}
}

// formatChangedFiles returns a phrase such as "a.py and b.py have changed". The list must not be empty.
func formatChangedFiles(names []string) string {
	const maxListBytes = 300
	if len(names) == 1 {
		return names[0] + " has changed"
	}
	return protocol.Truncate(strings.Join(names[:len(names)-1], ", "), maxListBytes) + " and " + names[len(names)-1] + " have changed"
}

// pythonPathsByStage returns the absolute path of each Python stage's file. It skips stages whose source text came with
// the job.
func pythonPathsByStage(spec *pb.JobSpec, workDir string) map[string]string {
	files := map[string]string{}
	for _, stage := range jobspec.FlattenedStages(spec) {
		if path, _, ok := jobspec.ParsePythonReference(stage.GetPython()); ok && FileStatVersion(path) != "" {
			if text, _ := readPythonFile(path); text == stage.GetPythonOptions().GetModule() {
				files[stage.GetPython()] = absolutePath(workDir, path)
			}
		}
	}
	return files
}

// readPythonFile reads a Python file. It truncates an oversized file, to a size that jobspec.Check still refuses.
func readPythonFile(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, jobspec.MaxInlineBytes+1))
	return string(text), err
}
