package sink

import (
	"context"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// PlanCommit plans the commit of the winning attempts' files, which are in source order. It fails unless this worker
// can see every staged file, unchanged.
func (f *DiskFolder) PlanCommit(ctx context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	files = f.dropPublishedFiles(files)
	staging, err := f.findStaging()
	if err != nil {
		return nil, err
	}
	if err := f.checkStagedFiles(ctx, staging, files); err != nil {
		return nil, err
	}
	if err := f.checkPartitionFolders(files); err != nil {
		return nil, err
	}

	// Choose the final names. They depend on the folder's content, so other jobs' commits must be finished first.
	if !f.createsOutputByRename(staging) {
		if err := f.finishOtherJobsCommits(ctx, f); err != nil {
			return nil, err
		}
	}
	aliases, err := f.assignPartitionFolders(ctx, staging, files)
	if err != nil {
		return nil, err
	}
	if err := f.assignFinalNames(files); err != nil {
		return nil, err
	}
	if err := f.checkCaseCollisions(filepath.Join(staging, stagingMarkerName), files); err != nil {
		return nil, err
	}

	if f.createsOutputByRename(staging) {
		return &workpb.CommitList{Files: files}, f.checkOutputAbsent()
	}
	return f.buildCommitList(ctx, staging, files, aliases)
}

// reviseCommitList implements claimFolder.
func (f *DiskFolder) reviseCommitList(ctx context.Context, planned *workpb.CommitList) (*workpb.CommitList, error) {
	staging := f.stagingPathOf(f.commitName)
	if err := f.claimBookmarkMarker(ctx, f, planned); err != nil {
		return nil, err
	}
	// For a job with a bookmark, this is the last chance to detect a missing staged file. Later, any file that has left
	// the staging folder counts as placed, because a consumer may already have moved it out of the output folder.
	if f.bookmarkDraft != nil {
		if err := f.checkStagedFiles(ctx, staging, planned.GetFiles()); err != nil {
			return nil, err
		}
	}
	if f.onlyAppendsParts() {
		return planned, nil
	}

	aliases, err := f.findPartitionAliases(ctx, staging, planned.GetFiles())
	if err != nil {
		return nil, err
	}
	return f.buildCommitList(ctx, staging, planned.GetFiles(), aliases)
}

// buildCommitList returns the commit list for files that have their final names, given the folder's current content.
func (f *DiskFolder) buildCommitList(
	ctx context.Context, staging string, files []*workpb.OutputFile, aliases []string,
) (*workpb.CommitList, error) {
	if err := f.Check(ctx); err != nil {
		return nil, err // another job has written to the folder since this job was planned
	}
	if err := f.checkNamesFree(staging, files); err != nil {
		return nil, err
	}

	// List the previous entries that the commit removes.
	list, names := &workpb.CommitList{Files: files}, resultNames(files)
	for _, folder := range f.foldersToClear(files, aliases) {
		others, err := f.listObsoleteEntries(names, folder)
		if ignoreErrNotExist(err) != nil {
			return nil, fmt.Errorf("list the output folder: %w", err)
		}
		if list.Remove == nil { // the old success mark is removed first
			list.Remove = [][]byte{[]byte(SuccessFileName)}
		}
		for _, name := range others {
			list.Remove = append(list.Remove, []byte(name))
		}
	}
	return list, f.addOwnOutputRemovals(ctx, f.walkFiles, list)
}

// checkNamesFree fails if a staged file can't be moved into a shared folder because an existing entry is in the way.
func (f *DiskFolder) checkNamesFree(staging string, files []*workpb.OutputFile) error {
	if !f.mode.sharesFolder() {
		return nil
	}
	checked := map[string]bool{}
	for _, file := range files {
		name := file.GetName()
		if err := f.checkParentsAreFolders(name, checked); err != nil {
			return err
		}
		info, err := f.fsys.Lstat(filepath.Join(f.path, name))
		inTheWay := err == nil && (info.IsDir() != file.GetFolder() || !f.mayReplace(name))
		if inTheWay && f.isStaged(staging, file) { // if it is no longer staged, the entry is the file itself
			return f.nameTakenError(name)
		}
	}
	return nil
}

// checkParentsAreFolders fails if a parent folder of name exists as a file or a link. It records the parents that it
// has seen in checked, and skips them in later calls.
func (f *DiskFolder) checkParentsAreFolders(name string, checked map[string]bool) error {
	for dir := filepath.Dir(name); dir != "." && !checked[dir]; dir = filepath.Dir(dir) {
		checked[dir] = true
		if info, err := f.fsys.Lstat(filepath.Join(f.path, dir)); err == nil && !info.IsDir() {
			return f.nameTakenError(dir)
		}
	}
	return nil
}

// checkStagedFiles checks that every file is staged and has its size.
func (f *DiskFolder) checkStagedFiles(ctx context.Context, staging string, files []*workpb.OutputFile) error {
	entries, err := f.fsys.ReadDir(staging)
	if err != nil {
		return fmt.Errorf("list the output folder: %w", err)
	}
	entriesByName := make(map[string]fs.DirEntry, len(entries))
	for _, entry := range entries {
		entriesByName[entry.Name()] = entry
	}

	for _, file := range files {
		entry := entriesByName[file.GetAside()]
		if entry == nil {
			return processor.InputMissing("the output file %s that worker %s wrote is not in %s: "+
				"that worker, or this one, may have lost the share that the folder is on", file.GetAside(), file.GetWorker(), f.path)
		}
		info, err := entry.Info()
		if err != nil {
			return fmt.Errorf("the output file %s: %w", file.GetAside(), err)
		}
		if !matchesReportedFile(info, file) {
			return processor.InputMissing("the output file %s in %s has %d bytes, and worker %s wrote %d",
				file.GetAside(), f.path, info.Size(), file.GetWorker(), file.GetBytes())
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	return nil
}

// checkOutputAbsent fails if another process has created the folder that the commit wants to create.
func (f *DiskFolder) checkOutputAbsent() error {
	if _, err := f.fsys.Lstat(f.path); err != nil {
		return nil // any error other than "not found" is reported when the folder is created
	}
	return processor.Fatal("the output folder %s was created by another process while the job ran: choose another folder", f.path)
}

// listObsoleteEntries lists the entries below a subfolder, except for result files and their parent folders. The
// argument names is the result of resultNames.
func (f *DiskFolder) listObsoleteEntries(names map[string]bool, below string) ([]string, error) {
	entries, err := f.fsys.ReadDir(filepath.Join(f.path, below))
	if err != nil {
		return nil, err
	}
	var obsolete []string
	for _, entry := range entries {
		name := filepath.Join(below, entry.Name())
		isResultFile, isInResult := names[name]
		switch {
		case name == f.stagingFolderName(), isProgressPath(name): // these stay
		case !isInResult, isResultFile == entry.IsDir(): // not needed, or a folder where a file must go, or vice versa
			obsolete = append(obsolete, name)
		case !isResultFile: // a parent folder of result files
			inside, err := f.listObsoleteEntries(names, name)
			if err != nil {
				return nil, err
			}
			obsolete = append(obsolete, inside...)
		}
	}
	return obsolete, nil
}
