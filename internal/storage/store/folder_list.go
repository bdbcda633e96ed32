package store

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"iter"
	"path"
	"slices"
	"strings"
)

// List implements Store. It ignores files whose names are not valid object names.
func (f *Folder) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		l := folderLister{f.root.FS(), prefix, after, yield}
		if folder := path.Dir(prefix); folder == "." || CheckName(folder) == nil {
			l.listFolder(ctx, folder)
		}
	}
}

type folderLister struct {
	files              fs.FS
	prefix, startAfter string
	yield              func(Object, error) bool
}

// listFolder lists a folder recursively. It returns false to stop the listing.
func (l folderLister) listFolder(ctx context.Context, name string) bool {
	entries, err := fs.ReadDir(l.files, name)
	if err = cmp.Or(err, ctx.Err()); err != nil {
		return errors.Is(err, fs.ErrNotExist) || l.yield(Object{}, err) && false
	}
	slices.SortFunc(entries, func(a, b fs.DirEntry) int { return strings.Compare(sortKey(a), sortKey(b)) })
	for _, entry := range entries {
		if CheckName(entry.Name()) == nil && !l.listEntry(ctx, path.Join(name, entry.Name()), entry) {
			return false
		}
	}
	return true
}

// sortKey returns a key that sorts directory entries in the order of their objects' full names. A folder's key
// ends in a slash, because the slash affects the order: "a-b" sorts before "a/x".
func sortKey(entry fs.DirEntry) string {
	if entry.IsDir() {
		return entry.Name() + "/"
	}
	return entry.Name()
}

func (l folderLister) listEntry(ctx context.Context, name string, entry fs.DirEntry) bool {
	if entry.IsDir() {
		below := name + "/"
		wanted := strings.HasPrefix(below, l.prefix) || strings.HasPrefix(l.prefix, below)
		isAfter := below > l.startAfter || strings.HasPrefix(l.startAfter, below)
		return !wanted || !isAfter || l.listFolder(ctx, name)
	}
	if !entry.Type().IsRegular() || !strings.HasPrefix(name, l.prefix) || name <= l.startAfter {
		return true
	}
	info, err := entry.Info()
	if errors.Is(err, fs.ErrNotExist) { // deleted concurrently
		return true
	} else if err != nil {
		return l.yield(Object{}, err) && false
	}
	return l.yield(Object{name, info.Size(), info.ModTime()}, nil)
}
