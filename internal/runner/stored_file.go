package runner

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"

	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/open"
	framing "github.com/millrace/millrace/internal/store/output"
)

// maxVersionBytes limits the size of a stored outputVersion.
const maxVersionBytes = 4 << 10

// Wrote reports whether a file holds the partial result of the run that this one continues, and so may be replaced.
func (l Local) Wrote(ctx context.Context, path string) bool {
	if l.Store == "" || path == "" {
		return l.Continues.Wrote(path)
	}
	version := outputVersion(path)
	if version == "" {
		return false
	}
	all, err := open.View(ctx, l.Store)
	if err != nil { // the run reports a store that it can't open
		return false
	}
	defer all.Close()
	written, err := framing.ReadSingle(ctx, all, l.writtenName(), maxVersionBytes)
	return err == nil && string(written) == version
}

// writtenName names the object with the version of this command's output file. It can't derive from the job,
// which is completed only after the file is opened.
func (l Local) writtenName() string {
	workDir, _ := os.Getwd() // without it, the arguments alone name the command
	args := slices.DeleteFunc(slices.Clone(l.Args), func(arg string) bool { return arg == "--allow-bad" || arg == "--overwrite" })
	return store.RunsPrefix + hashOf(fmt.Appendf(nil, "%q %q", workDir, args)) + ".written"
}

// recordWritten keeps the version of the run's output file for as long as its job stays in the store.
func (s *storedRun) recordWritten(ctx context.Context) error {
	switch name, file := s.local.writtenName(), s.summary.GetOutput().GetPath(); {
	case !s.readsResult():
	case s.cleanup == removeJob:
		return s.all.Delete(ctx, name)
	case s.cleanup == keepJob && file != "":
		return cmp.Or(s.all.Delete(ctx, name), s.all.Create(ctx, name, bytes.NewReader(framing.Single([]byte(outputVersion(file))))))
	}
	return nil
}
