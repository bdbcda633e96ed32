package attempt

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"sync"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
)

// widenings collects the wider column types that the values of a batch need.
type widenings struct {
	lease *pb.Lease
	plan  *pb.Plan

	mu    sync.Mutex
	list  []*pb.Widening
	first *processor.BadRecord // that needs a wider type
}

// take notes the types that a bad record needs. It reports whether the job will start again: the
// record then doesn't count as bad, since the second run decides about it.
func (w *widenings) take(bad *processor.BadRecord) bool {
	if !w.lease.GetMayRestart() {
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	misfits, _ := errors.AsType[reader.Misfits](bad.Cause)
	if len(misfits) > 0 && !slices.ContainsFunc(misfits, func(m reader.Misfit) bool { return w.typeFor(m) == "" }) {
		w.first = cmp.Or(w.first, bad)
		for _, m := range misfits {
			w.add(m, bad.File)
		}
	}
	return w.first != nil
}

// typeFor returns the type that a value's column gets in a restart, or "" if the value is bad.
func (w *widenings) typeFor(m reader.Misfit) string {
	c := m.Column
	switch {
	case !c.Guessed || !utf8.ValidString(m.Value):
		return ""
	case m.Wider != "" && strings.Count(m.Wider, "JSON") == strings.Count(c.Type, "JSON"):
		return m.Wider
	case !slices.Contains(w.plan.GetPassedOn(), c.Name): // text would change the query's answer
		return ""
	case w.plan.GetFormat() == pb.Format_FORMAT_JSON: // numbers must not become strings
		return cmp.Or(m.Wider, "JSON")
	}
	return "VARCHAR"
}

// add widens a column's type so that it also holds a value.
func (w *widenings) add(m reader.Misfit, path string) {
	i := slices.IndexFunc(w.list, func(known *pb.Widening) bool { return known.GetColumn() == m.Column.Name })
	if i < 0 {
		i, w.list = len(w.list), append(w.list, &pb.Widening{Column: m.Column.Name, Guessed: m.Column.Type, Wider: m.Column.Type})
	}
	known := w.list[i]
	if t := reader.Widen(known.GetWider(), w.typeFor(m)); t != "" && t != known.GetWider() {
		known.Wider, known.Value, known.File = t, m.Value, givenName(w.lease, path)
	}
}

// givenName returns the name by which the user knows one of a lease's files.
func givenName(lease *pb.Lease, path string) string {
	for _, split := range lease.GetSplits() {
		if f := split.GetSource(); f.GetPath() == path {
			return cmp.Or(f.GetName(), path)
		}
	}
	return path
}

// failure returns the failure that makes the job start again, or nil if all values fit.
func (w *widenings) failure() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.first == nil {
		return nil
	}
	f := processor.Fatal("a bad record%s: %s", format.Where(w.first.File, w.first.Offset), w.first.Reason)
	f.Detail.Widenings = w.list
	return f
}
