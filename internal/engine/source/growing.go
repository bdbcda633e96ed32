package source

import (
	"fmt"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// unlessAwaited returns err, unless it only says that an entry has no files and files may still arrive.
func (o Options) unlessAwaited(err error) error {
	if isNoMatch(err) && o.Growing {
		return nil
	}
	return err
}

// VersionOf returns a text that changes whenever a listed file's content changes. It omits an object's
// modification time, because servers report the same time in several ways.
func VersionOf(f *workpb.Fragment) string {
	if f.GetVersion() != "" {
		return f.GetVersion()
	}
	return fmt.Sprint(f.GetSizeBytes(), f.GetModifiedUnixNanos())
}
