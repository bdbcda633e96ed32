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
		// Start in the deepest folder that contains every name with the prefix.
		if folder := path.Dir(prefix); folder == "." || CheckName(folder) == nil {
			l.listFolder(ctx, folder)
		}
	}
}

// folderLister walks a folder tree depth-first, and yields the objects in the byte order of their full names.
type folderLister struct {
	files              fs.FS
	prefix, startAfter string
	yield              func(Object, error) bool
}

// listFolder lists a folder recursively. It returns false to stop the listing.
func (l folderLister) listFolder(ctx context.Context, name string) bool {
	entries, err := fs.ReadDir(l.files, name)
	err = cmp.Or(err, ctx.Err())
	if errors.Is(err, fs.ErrNotExist) {
		return true // a missing folder contains no objects
	}
	if err != nil {
		l.yield(Object{}, err)
		return false
	}

	slices.SortFunc(entries, func(a, b fs.DirEntry) int { return strings.Compare(sortKey(a), sortKey(b)) })
	for _, entry := range entries {
		if CheckName(entry.Name()) != nil {
			continue
		}
		if more := l.listEntry(ctx, path.Join(name, entry.Name()), entry); !more {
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

// listEntry yields a file, or lists a subfolder if it may contain matching objects. It returns false to stop the
// listing.
func (l folderLister) listEntry(ctx context.Context, name string, entry fs.DirEntry) bool {
	if entry.IsDir() {
		below := name + "/"
		mayMatchPrefix := strings.HasPrefix(below, l.prefix) || strings.HasPrefix(l.prefix, below)
		mayFollowStart := below > l.startAfter || strings.HasPrefix(l.startAfter, below)
		if !mayMatchPrefix || !mayFollowStart {
			return true
		}
		return l.listFolder(ctx, name)
	}

	if !entry.Type().IsRegular() || !strings.HasPrefix(name, l.prefix) || name <= l.startAfter {
		return true
	}
	info, err := entry.Info()
	if errors.Is(err, fs.ErrNotExist) { // deleted concurrently
		return true
	} else if err != nil {
		l.yield(Object{}, err)
		return false
	}
	return l.yield(Object{name, info.Size(), info.ModTime()}, nil)
}
