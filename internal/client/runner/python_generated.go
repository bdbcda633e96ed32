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
	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
)

// When a Python session submits a function, the Python client generates a module that loads it. Comments at the start
// of that module, called directives, name the local files that the function needs: "attach" names one accompanying
// file, and "modules" lists the user's own modules and packages as JSON. This file adds both to the job's uploads.

func isGeneratedPythonStage(stage *pb.Stage) bool {
	return jobspec.HasGeneratedModule(stage.GetPython())
}

// pythonAttachmentPaths returns the files that accompany a job's generated Python modules. Every worker needs these
// files.
func pythonAttachmentPaths(spec *pb.JobSpec) (paths []string) {
	for _, stage := range jobspec.FlattenedStages(spec) {
		if path := jobspec.ModuleDirectiveValue(stage, "attach"); path != "" {
			paths = append(paths, path)
		}
	}
	return paths
}

// addPythonAttachments adds the files from pythonAttachmentPaths to the upload list. Workers put them in the folder in
// which the job's programs run.
func (u *uploadList) addPythonAttachments(spec *pb.JobSpec) error {
	for _, path := range pythonAttachmentPaths(spec) {
		if err := u.addProgramFileAs(filepath.Base(path), path); err != nil {
			return invalidRequestf("the attachment of a Python module: %v", err)
		}
	}
	return nil
}

func uploadsPythonModules(stage *pb.Stage) bool {
	return jobspec.ModuleDirectiveValue(stage, "modules") != ""
}

// selectModuleFiles returns the absolute paths of the module files that a job's generated stages import. The argument
// named lists the files from --upload-file. The result includes those that are inside an imported package, and also
// those inside the working directory if a module might locate them through __file__.
func selectModuleFiles(selection *pyimports.FileSelector, spec *pb.JobSpec, named []string) (files []string, _ error) {
	for _, stage := range jobspec.FlattenedStages(spec) {
		if !uploadsPythonModules(stage) {
			continue
		}
		var modules struct {
			Files        []string `json:"files"`
			Packages     []string `json:"packages"`
			ScriptFolder string   `json:"script_folder"`
		}
		if err := json.Unmarshal([]byte(jobspec.ModuleDirectiveValue(stage, "modules")), &modules); err != nil {
			return nil, invalidRequestf("the list of modules of a Python function: %v", err)
		}

		for _, file := range modules.Files {
			files = append(files, file)
			selection.RecordDunderFileUses(file, []string{file})
		}
		for _, folder := range modules.Packages {
			namedInside := rebasePathsInside(folder, named)
			selection.MarkAlwaysSent(namedInside...)
			selected := selection.SelectPackageFiles(folder, modules.ScriptFolder)
			files = slices.Concat(files, namedInside, selected)
			selection.RecordDunderFileUses(folder, selected)
		}
	}

	if selection.UsesDunderFile && len(files) > 0 {
		files = append(files, rebasePathsInside(resolvedWorkDir(), named)...)
	}
	slices.Sort(files)
	return slices.Compact(files), nil
}

// resolvedWorkDir returns the working directory as Python spells it, or "" if it no longer exists.
func resolvedWorkDir() string {
	folder, _ := syscall.Getwd()
	return folder
}

// rebasePathsInside returns the paths that are inside a folder, spelled with the folder's path. Comparing prefixes
// isn't enough, because Python resolves the links in its working directory and Go doesn't.
func rebasePathsInside(folder string, paths []string) (inside []string) {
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

// addPythonModules adds the files from selectModuleFiles to the upload list.
func (u *uploadList) addPythonModules(spec *pb.JobSpec, named []string) error {
	paths, err := selectModuleFiles(&u.pythonFileSelection, spec, named)
	if err != nil {
		return err
	}
	for _, path := range paths {
		if err := u.addProgramFileAs(jobspec.ModuleUploadPrefix+path, path); err != nil {
			return invalidRequestf("a module of a Python function: %v", err)
		}
	}
	return nil
}
