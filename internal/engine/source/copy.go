package source

import (
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// CopyTable copies a table's files, as they are, into a new folder of the worker's own. They keep
// their paths below the deepest folder that has them all. It returns the copy if the table names one
// file, and otherwise the folder.
func CopyTable(ctx context.Context, t *pb.Table, o Options, folder string) (path string, err error) {
	fragments, err := tableFragments(ctx, t, o)
	if err != nil || len(fragments) == 0 {
		return folder, err
	}
	base := filepath.Dir(fragments[0].GetPath())
	for _, f := range fragments {
		for base != filepath.Dir(base) && !strings.HasPrefix(f.GetPath(), base+"/") {
			base = filepath.Dir(base)
		}
	}
	for _, f := range fragments {
		path = filepath.Join(folder, filepath.Clean("/"+strings.TrimPrefix(f.GetPath(), base)))
		if err := cmp.Or(ctx.Err(), copyFile(f, o, path)); err != nil {
			return "", err
		}
	}
	if entries := t.GetSource().GetFiles(); len(fragments) == 1 && len(entries) == 1 && filepath.Base(entries[0]) == filepath.Base(path) {
		return path, nil
	}
	return folder, nil
}

func copyFile(f *pb.Fragment, o Options, path string) error {
	from, err := openChecked(f, o)
	if err != nil {
		return err
	}
	defer from.Close()
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	to, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o400)
	if err != nil {
		return err
	}
	_, err = io.Copy(to, section(from, f.GetSizeBytes()))
	return cmp.Or(verify(from, f), errors.Join(err, to.Close()))
}
