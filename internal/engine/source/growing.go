package source

import (
	"fmt"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// unlessAwaited drops the error of an entry without files, if they may still come.
func (o Options) unlessAwaited(err error) error {
	if isNoMatch(err) && o.Growing {
		return nil
	}
	return err
}

// VersionOf returns a text that changes with a listed file's content. An object's time is no part of it,
// because servers spell one time in several ways.
func VersionOf(f *workpb.Fragment) string {
	if f.GetVersion() != "" {
		return f.GetVersion()
	}
	return fmt.Sprint(f.GetSizeBytes(), f.GetModifiedUnixNanos())
}
