package source

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"iter"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
)

// These limits keep the cost of surveying an output folder independent of the folder's size.
const (
	maxSurveyEntriesPerFolder = 1000 // entries per folder, not counting hidden ones
	maxSurveyNonEmptyFolders  = 16   // folders with files
	maxSurveyFolders          = 2000 // all folders, most of which may be empty
	maxSurveyDepth            = 32
)

// FolderEntry is a file or a subfolder.
type FolderEntry struct {
	Name     string
	IsFolder bool
}

// ListFolder yields the entries of a folder on a file system or in a bucket, in any order. A missing folder has none.
func ListFolder(ctx context.Context, in *dataroots.Roots, folder string) iter.Seq2[FolderEntry, error] {
	list := listLocalFolder
	if location.IsURL(folder) {
		list = listBucketFolder
	}
	return func(yield func(FolderEntry, error) bool) {
		if err := list(ctx, in, folder, func(e FolderEntry) bool { return yield(e, nil) }); err != nil && !isNotExist(err) {
			yield(FolderEntry{}, err)
		}
	}
}

func listLocalFolder(ctx context.Context, in *dataroots.Roots, folder string, yield func(FolderEntry) bool) error {
	dir, err := in.Open(folder)
	if err != nil {
		return err
	}
	defer dir.Close()

	for ctx.Err() == nil {
		entries, err := dir.ReadDir(maxSurveyEntriesPerFolder)
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		for _, e := range entries {
			kind := e.Type()
			if kind&fs.ModeSymlink != 0 {
				if info, err := in.Stat(filepath.Join(folder, e.Name())); err == nil {
					kind = info.Mode()
				}
			}
			if (kind.IsDir() || kind.IsRegular()) && !yield(FolderEntry{e.Name(), kind.IsDir()}) {
				return nil
			}
		}
	}
	return context.Cause(ctx)
}

func listBucketFolder(ctx context.Context, in *dataroots.Roots, folder string, yield func(FolderEntry) bool) error {
	b, prefix, err := in.Bucket(location.Clean(folder))
	if err != nil {
		return err
	}
	if prefix != "" {
		prefix += "/"
	}

	for o, err := range b.List(ctx, prefix, "", true) {
		name := strings.TrimSuffix(strings.TrimPrefix(o.Key, prefix), "/")
		if err != nil || name != "" && !yield(FolderEntry{name, o.IsFolder}) {
			return err
		}
	}
	return nil
}

// surveyWalker collects a sample of the file names in an output folder. It fails if it finds a table that another
// system manages.
type surveyWalker struct {
	OutputSurvey
	ctx                              context.Context
	files                            []string // relative to the folder
	folderCount, nonEmptyFolderCount int      // counts of the folders listed, and of the folders with files
}

// walkFolder walks a subfolder. It visits the nested folders alternately from the start and the end of their sorted
// list, so that the sample includes both old and new files.
func (w *surveyWalker) walkFolder(subfolder string) error {
	files, folders, err := w.listSubfolder(subfolder)
	w.folderCount++
	if len(files) > 0 {
		w.files = append(w.files, files...)
		w.nonEmptyFolderCount++
	}

	for i := 0; i < len(folders) && err == nil && !w.hasReachedLimit(subfolder); i++ {
		next := folders[i/2]
		if i%2 == 1 {
			next = folders[len(folders)-1-i/2]
		}
		err = w.walkFolder(next)
	}
	return err
}

// hasReachedLimit reports whether the walk must not descend any further from subfolder.
func (w *surveyWalker) hasReachedLimit(subfolder string) bool {
	return w.nonEmptyFolderCount >= maxSurveyNonEmptyFolders || w.folderCount >= maxSurveyFolders ||
		strings.Count(subfolder, "/") >= maxSurveyDepth
}

// listSubfolder returns the sorted paths of a subfolder's first entries.
func (w *surveyWalker) listSubfolder(subfolder string) (files, folders []string, _ error) {
	folder := location.Join(w.Folder, subfolder)
	for e, err := range ListFolder(w.ctx, w.Roots, folder) {
		if errors.Is(err, fs.ErrPermission) && subfolder != "" { // skip an unreadable subfolder, such as lost+found
			break
		}
		if err = cmp.Or(err, w.checkNotManagedTable(folder, e)); err != nil {
			return nil, nil, err
		}

		switch {
		case isHiddenName(e.Name):
		case e.IsFolder:
			folders = append(folders, path.Join(subfolder, e.Name))
		default:
			files = append(files, path.Join(subfolder, e.Name))
		}
		if len(files)+len(folders) == maxSurveyEntriesPerFolder {
			break
		}
	}

	slices.Sort(files)
	slices.Sort(folders)
	return files, folders, nil
}

// checkNotManagedTable refuses a folder if an entry shows that another system manages it.
func (w *surveyWalker) checkNotManagedTable(folder string, e FolderEntry) error {
	switch at := slices.IndexFunc(externallyManagedFormats, func(l lakeFormat) bool { return l.logFolder == e.Name }); {
	case at >= 0:
		return externallyManagedFormats[at].checkOutputNotTable(w.ctx, w.Roots, folder)
	case strings.HasPrefix(e.Name, "ducklake-") && strings.HasSuffix(e.Name, ".parquet"):
		return managedOutputError(folder, "a DuckLake table")
	case e.Name == "_orc_acid_version":
		return managedOutputError(folder, "a part of a transactional Hive table")
	case e.Name == "_metadata" && !e.IsFolder && w.IsAppending:
		return managedOutputError(folder, "a Parquet dataset that lists its files in _metadata")
	}
	return nil
}
