package uploads

import (
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
)

// maxModuleFetches limits how many module files an attempt downloads concurrently.
const maxModuleFetches = 8

// FetchPythonModules copies the job's Python modules into a folder that mirrors the client's file system, so that
// /home/ann/util.py becomes FOLDER/home/ann/util.py. It returns that folder, or "" if the job has no such files.
func (f *JobFiles) FetchPythonModules() (string, error) {
	if f == nil || !slices.ContainsFunc(f.files, jobspec.IsModuleUpload) {
		return "", nil
	}

	var fetches errgroup.Group
	fetches.SetLimit(maxModuleFetches)
	for _, i := range f.programIndexByName {
		if !jobspec.IsModuleUpload(f.files[i]) {
			continue
		}
		fetches.Go(func() error {
			name := strings.TrimPrefix(f.files[i].GetName(), jobspec.ModuleUploadPrefix+"/")
			if !filepath.IsLocal(name) {
				return processor.Fatal("the uploaded file %q would be outside the folder for modules", name)
			}
			return f.ensureLocalCopy(i, f.moduleFolder(), filepath.Clean(name))
		})
	}
	return f.moduleFolder(), fetches.Wait()
}

// moduleFolder returns the folder for the job's Python modules, which is a sibling of the working directory.
func (j *jobUploads) moduleFolder() string {
	return filepath.Join(filepath.Dir(j.workDir()), "modules")
}
