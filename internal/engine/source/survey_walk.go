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
	"github.com/millrace/millrace/internal/engine/roots"
)

// These limits keep the cost of surveying an output folder independent of the folder's size.
const (
	surveyEntries = 1000 // entries per folder, not counting hidden ones
	surveyLeaves  = 16   // folders with files
	surveyFolders = 2000 // all folders, most of which may be empty
	surveyDepth   = 32
)

// Entry is a file or a subfolder.
type Entry struct {
	Name     string
	IsFolder bool
}

// Entries yields the entries of a folder on a file system or in a bucket, in any order. A missing folder has none.
func Entries(ctx context.Context, in *roots.Roots, folder string) iter.Seq2[Entry, error] {
	list := localEntries
	if location.IsURL(folder) {
		list = remoteEntries
	}
	return func(yield func(Entry, error) bool) {
		if err := list(ctx, in, folder, func(e Entry) bool { return yield(e, nil) }); err != nil && !missing(err) {
			yield(Entry{}, err)
		}
	}
}

func localEntries(ctx context.Context, in *roots.Roots, folder string, yield func(Entry) bool) error {
	dir, err := in.Open(folder)
	if err != nil {
		return err
	}
	defer dir.Close()
	for ctx.Err() == nil {
		entries, err := dir.ReadDir(surveyEntries)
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
			if (kind.IsDir() || kind.IsRegular()) && !yield(Entry{e.Name(), kind.IsDir()}) {
				return nil
			}
		}
	}
	return context.Cause(ctx)
}

func remoteEntries(ctx context.Context, in *roots.Roots, folder string, yield func(Entry) bool) error {
	b, prefix, err := in.Bucket(location.Clean(folder))
	if err != nil {
		return err
	}
	if prefix != "" {
		prefix += "/"
	}
	for o, err := range b.List(ctx, prefix, "", true) {
		name := strings.TrimSuffix(strings.TrimPrefix(o.Key, prefix), "/")
		if err != nil || name != "" && !yield(Entry{name, o.Folder}) {
			return err
		}
	}
	return nil
}

// surveyWalk collects a sample of the file names in an output folder. It fails if it finds a table that another
// system manages.
type surveyWalk struct {
	Survey
	ctx             context.Context
	files           []string // relative to the folder
	folders, leaves int      // counts of the folders listed, and of the folders with files
}

// visit walks a subfolder. It visits the nested folders alternately from the start and the end of their sorted
// list, so that the sample includes both old and new files.
func (w *surveyWalk) visit(below string) error {
	files, folders, err := w.list(below)
	w.folders++
	if len(files) > 0 {
		w.files = append(w.files, files...)
		w.leaves++
	}
	for i := 0; i < len(folders) && err == nil && !w.hasEnough(below); i++ {
		next := folders[i/2]
		if i%2 == 1 {
			next = folders[len(folders)-1-i/2]
		}
		err = w.visit(next)
	}
	return err
}

func (w *surveyWalk) hasEnough(below string) bool {
	return w.leaves >= surveyLeaves || w.folders >= surveyFolders || strings.Count(below, "/") >= surveyDepth
}

// list returns the sorted paths of a subfolder's first entries.
func (w *surveyWalk) list(below string) (files, folders []string, _ error) {
	folder := location.Join(w.Folder, below)
	for e, err := range Entries(w.ctx, w.Roots, folder) {
		if errors.Is(err, fs.ErrPermission) && below != "" { // skip an unreadable subfolder, such as lost+found
			break
		}
		if err = cmp.Or(err, w.checkEntry(folder, e)); err != nil {
			return nil, nil, err
		}
		switch {
		case hidden(e.Name):
		case e.IsFolder:
			folders = append(folders, path.Join(below, e.Name))
		default:
			files = append(files, path.Join(below, e.Name))
		}
		if len(files)+len(folders) == surveyEntries {
			break
		}
	}
	slices.Sort(files)
	slices.Sort(folders)
	return files, folders, nil
}

// checkEntry refuses a folder if an entry shows that another system manages it.
func (w *surveyWalk) checkEntry(folder string, e Entry) error {
	switch at := slices.IndexFunc(managedFormats, func(l lakeFormat) bool { return l.log == e.Name }); {
	case at >= 0:
		return managedFormats[at].refuseOutput(w.ctx, w.Roots, folder)
	case strings.HasPrefix(e.Name, "ducklake-") && strings.HasSuffix(e.Name, ".parquet"):
		return managed(folder, "a DuckLake table")
	case e.Name == "_orc_acid_version":
		return managed(folder, "a part of a transactional Hive table")
	case e.Name == "_metadata" && !e.IsFolder && w.Adds:
		return managed(folder, "a Parquet dataset that lists its files in _metadata")
	}
	return nil
}
