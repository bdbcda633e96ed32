package source

import (
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// CopyTable copies a table's files unchanged into a new local folder. The files keep their paths relative to their
// deepest common folder. If the table names a single file, CopyTable returns the path of that file's copy.
// Otherwise it returns the path of the new folder.
func CopyTable(ctx context.Context, t *workpb.Table, o Options, folder string) (path string, err error) {
	fragments, err := tableFragments(ctx, t, o)
	if err != nil || len(fragments) == 0 {
		return folder, err
	}
	if err := o.checkTempCopyLimit(fragments...); err != nil {
		return "", err
	}

	// Find the deepest folder that contains all files.
	base := location.Dir(fragments[0].GetPath())
	for _, f := range fragments {
		for base != location.Dir(base) && !strings.HasPrefix(f.GetPath(), base+"/") {
			base = location.Dir(base)
		}
	}

	// Cleaning the path as an absolute one removes any "..", which could otherwise lead out of the folder.
	pathOf := func(i int) string {
		return filepath.Join(folder, filepath.Clean("/"+strings.TrimPrefix(location.WithoutQuery(fragments[i].GetPath()), base)))
	}
	if err := o.ForEachFragment(ctx, fragments, func(i int) error { return copyFile(ctx, fragments[i], o, pathOf(i), 0o400) }); err != nil {
		return "", err
	}

	path = pathOf(0)
	if entries := t.GetSource().GetFiles(); len(fragments) == 1 && len(entries) == 1 && location.Base(entries[0]) == filepath.Base(path) {
		return path, nil
	}
	return folder, nil
}

// checkTempCopyLimit fails if the files together exceed MaxTempCopyBytes. The batch may still succeed on another worker
// with a higher limit.
func (o Options) checkTempCopyLimit(files ...*workpb.Fragment) error {
	var size int64
	for _, f := range files {
		size += f.GetSizeBytes()
	}
	if o.MaxTempCopyBytes > 0 && size > o.MaxTempCopyBytes {
		return processor.Ineligible("the program needs a copy of %d bytes, and the limit is %d: raise the workers' --temp-bytes", size, o.MaxTempCopyBytes)
	}
	return nil
}

// copyFile copies a fragment's stored bytes to a new local file. It fails if the source has changed since planning.
func copyFile(ctx context.Context, f *workpb.Fragment, o Options, path string, mode os.FileMode) error {
	if err := o.checkTempCopyLimit(f); err != nil {
		return err
	}
	from, err := openIfUnchanged(ctx, f, o)
	if err != nil {
		return err
	}
	defer from.Close()

	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	to, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}

	_, err = io.Copy(to, newSectionReader(from, f.GetSizeBytes()))
	return cmp.Or(checkUnchanged(from, f), errors.Join(err, to.Close()))
}
