package sink

import (
	"context"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// List plans the commit of the winning attempts' files, which are in source order. It fails unless this worker can
// see every staged file, unchanged.
func (f *Folder) List(ctx context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	files = f.unpublished(files)
	staging, err := f.find()
	if err != nil {
		return nil, err
	}
	if err := f.checkFiles(ctx, staging, files); err != nil {
		return nil, err
	}
	if err := f.checkFolders(files); err != nil {
		return nil, err
	}
	if !f.appears(staging) {
		if err := f.finishBeforeList(ctx, f); err != nil {
			return nil, err
		}
	}
	aliases, err := f.settleFolders(ctx, staging, files)
	if err != nil {
		return nil, err
	}
	names, err := f.names(files)
	if err != nil {
		return nil, err
	}
	if err := f.checkCase(filepath.Join(staging, markerName), files); err != nil {
		return nil, err
	}
	list := &workpb.CommitList{Files: files}
	if f.appears(staging) {
		return list, f.checkAbsent()
	}
	if err := f.Check(ctx); err != nil {
		return nil, err // another job has written to the folder since this job was planned
	}
	if err := f.checkFree(staging, files); err != nil {
		return nil, err
	}
	for _, folder := range f.cleared(files, aliases) {
		others, err := f.others(names, folder)
		if missingIsNil(err) != nil {
			return nil, fmt.Errorf("list the output folder: %w", err)
		}
		if list.Remove == nil { // the old success mark is removed first
			list.Remove = [][]byte{[]byte(SuccessMark)}
		}
		for _, name := range others {
			list.Remove = append(list.Remove, []byte(name))
		}
	}
	return list, f.finishList(ctx, f.walk, list)
}

// checkFree fails if a staged file can't be moved into a shared folder because an existing entry is in the way.
func (f *Folder) checkFree(staging string, files []*workpb.OutputFile) error {
	if !f.mode.shares() {
		return nil
	}
	checked := map[string]bool{}
	for _, file := range files {
		name := file.GetName()
		if err := f.checkParents(name, checked); err != nil {
			return err
		}
		info, err := f.roots.Lstat(filepath.Join(f.path, name))
		inTheWay := err == nil && (info.IsDir() != file.GetFolder() || !f.mayReplace(name))
		if inTheWay && f.isStaged(staging, file) {
			return f.taken(name)
		}
	}
	return nil
}

// checkParents fails if a parent folder of name exists as a file or a link. It records the parents that it has
// seen in checked, and skips them in later calls.
func (f *Folder) checkParents(name string, checked map[string]bool) error {
	for dir := filepath.Dir(name); dir != "." && !checked[dir]; dir = filepath.Dir(dir) {
		checked[dir] = true
		if info, err := f.roots.Lstat(filepath.Join(f.path, dir)); err == nil && !info.IsDir() {
			return f.taken(dir)
		}
	}
	return nil
}

// checkFiles checks that every file is staged and has its size.
func (f *Folder) checkFiles(ctx context.Context, staging string, files []*workpb.OutputFile) error {
	entries, err := f.roots.ReadDir(staging)
	if err != nil {
		return fmt.Errorf("list the output folder: %w", err)
	}
	there := make(map[string]fs.DirEntry, len(entries))
	for _, entry := range entries {
		there[entry.Name()] = entry
	}
	for _, file := range files {
		entry := there[file.GetAside()]
		if entry == nil {
			return processor.InputMissing("the output file %s that worker %s wrote is not in %s: "+
				"that worker, or this one, may have lost the share that the folder is on", file.GetAside(), file.GetWorker(), f.path)
		}
		info, err := entry.Info()
		if err != nil {
			return fmt.Errorf("the output file %s: %w", file.GetAside(), err)
		}
		if !isComplete(info, file) {
			return processor.InputMissing("the output file %s in %s has %d bytes, and worker %s wrote %d",
				file.GetAside(), f.path, info.Size(), file.GetWorker(), file.GetBytes())
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	return nil
}

// checkAbsent fails if another process has created the folder that the commit wants to create.
func (f *Folder) checkAbsent() error {
	if _, err := f.roots.Lstat(f.path); err != nil {
		return nil // any error other than "not found" is reported when the folder is created
	}
	return processor.Fatal("the output folder %s was created by another process while the job ran: choose another folder", f.path)
}

// others lists the entries below a subfolder, except for result files and their parent folders.
func (f *Folder) others(names map[string]bool, below string) ([]string, error) {
	entries, err := f.roots.ReadDir(filepath.Join(f.path, below))
	if err != nil {
		return nil, err
	}
	var others []string
	for _, entry := range entries {
		name := filepath.Join(below, entry.Name())
		file, ours := names[name]
		switch {
		case name == f.hidden(), isProgress(name):
		case !ours, file == entry.IsDir():
			others = append(others, name)
		case !file:
			inside, err := f.others(names, name)
			if err != nil {
				return nil, err
			}
			others = append(others, inside...)
		}
	}
	return others, nil
}
