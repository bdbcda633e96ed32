package runner

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processors/python/outline"
)

func isGenerated(stage *pb.Stage) bool { return jobspec.IsGenerated(stage.GetPython()) }

// attachments returns the files that accompany a job's generated Python modules. Every worker needs these files.
func attachments(spec *pb.JobSpec) (paths []string) {
	for _, stage := range jobspec.Stages(spec) {
		if path := jobspec.Directive(stage, "attach"); path != "" {
			paths = append(paths, path)
		}
	}
	return paths
}

// addAttachments adds the files from attachments to the upload list. Workers put them in the folder in which the
// job's programs run.
func (u *uploadList) addAttachments(spec *pb.JobSpec) error {
	for _, path := range attachments(spec) {
		if err := u.addProgramAs(filepath.Base(path), path); err != nil {
			return invalid("the attachment of a Python module: %v", err)
		}
	}
	return nil
}

func sendsModules(stage *pb.Stage) bool { return jobspec.Directive(stage, "modules") != "" }

// selectModuleFiles returns the absolute paths of the files of the modules that a job's generated stages import. The
// result includes those of the named files, from --upload-file, that are inside one of the packages. If a module
// might locate them through __file__, it includes all of them.
func selectModuleFiles(selection *outline.Selection, spec *pb.JobSpec, named []string) (files []string, _ error) {
	for _, stage := range jobspec.Stages(spec) {
		if !sendsModules(stage) {
			continue
		}
		var modules struct {
			Files        []string `json:"files"`
			Packages     []string `json:"packages"`
			ScriptFolder string   `json:"script_folder"`
		}
		if err := json.Unmarshal([]byte(jobspec.Directive(stage, "modules")), &modules); err != nil {
			return nil, invalid("the list of modules of a Python function: %v", err)
		}

		for _, file := range modules.Files {
			files = append(files, file)
			selection.RecordFileReferences(file, []string{file})
		}
		for _, folder := range modules.Packages {
			namedInside := respellInside(folder, named)
			selection.Exempt(namedInside...)
			selected := selection.PackageFiles(folder, modules.ScriptFolder)
			files = slices.Concat(files, namedInside, selected)
			selection.RecordFileReferences(folder, selected)
		}
	}

	if selection.UsesFile && len(files) > 0 {
		files = append(files, respellInside(resolvedWorkDir(), named)...)
	}
	slices.Sort(files)
	return slices.Compact(files), nil
}

// resolvedWorkDir returns the working directory as Python spells it, or "" if it no longer exists.
func resolvedWorkDir() string {
	folder, _ := syscall.Getwd()
	return folder
}

// respellInside returns the paths that are inside a folder, spelled with the folder's path. Comparing prefixes isn't
// enough, because Python resolves the links in its working directory and Go doesn't.
func respellInside(folder string, paths []string) (inside []string) {
	wanted, err := os.Stat(folder)
	if err != nil {
		return nil
	}
	for _, path := range paths {
		path, _ = filepath.Abs(path) // the caller has already found the working directory
		for parent := filepath.Dir(path); parent != filepath.Dir(parent); parent = filepath.Dir(parent) {
			if info, err := os.Stat(parent); err == nil && os.SameFile(info, wanted) {
				inside = append(inside, folder+strings.TrimPrefix(path, parent))
				break
			}
		}
	}
	return inside
}

// addModules adds the files from selectModuleFiles to the upload list.
func (u *uploadList) addModules(spec *pb.JobSpec, named []string) error {
	paths, err := selectModuleFiles(&u.selection, spec, named)
	if err != nil {
		return err
	}
	for _, path := range paths {
		if err := u.addProgramAs(jobspec.ModuleUploadPrefix+path, path); err != nil {
			return invalid("a module of a Python function: %v", err)
		}
	}
	return nil
}
