package command

import (
	"context"
	"errors"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/placeholder"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Lister lists the values that each run of a program would get, without starting any process.
type Lister struct {
	// Step is the program.
	Step *workpb.CommandStep
	// Others is a text with further placeholders for the same items, such as the name of their outputs.
	Others string
	// Visit is called for each record. The key holds the values that the placeholders refer to, and is nil if they
	// can't be read.
	Visit func(key []string, value func() processor.Value) error
	// Columns and KeyColumns are set by Run. Columns has the names for Value.Columns, and KeyColumns the names for
	// a key's values.
	Columns, KeyColumns []string

	used []int // the key's columns; nil if the key is the whole record
}

// Run visits the records of an input.
func (l *Lister) Run(ctx context.Context, a *processor.Attempt, in processor.Input, _ processor.Output) error {
	r := &runs{filler: filler{program: namedProgram(l.Step), attempt: a}, in: in, others: l.Others}
	r.take = func(_ context.Context, it item) error { return l.visit(r, it) }
	for _, part := range in.Parts {
		if err := r.runPart(ctx, part); err != nil {
			return err
		}
	}
	return nil
}

func (l *Lister) visit(r *runs, it item) error {
	if l.Columns == nil {
		l.chooseKey(r)
	}
	r.index++
	values, err := it.values()
	v, key := processor.Value{Number: r.index, Whole: values.Whole, Columns: values.Columns}, values.Whole
	switch _, isUnreadable := errors.AsType[failedRun](err); {
	case isUnreadable:
		v.Fault, key = err.Error(), nil
	case err != nil:
		return err
	case l.used != nil:
		key = make([]string, len(l.used))
		for i, column := range l.used {
			key[i] = v.Columns[column]
		}
	}
	return l.Visit(key, func() processor.Value {
		// Do this only on demand, because locating a row in its file is slow.
		record := it.record()
		v.File, v.Offset, v.Record = record.File, record.Offset, record.Record
		return v
	})
}

// chooseKey omits unused columns from the key, and sorts the rest by name. The key then stays the same if the user
// adds, edits or reorders unused columns.
func (l *Lister) chooseKey(r *runs) {
	l.Columns = r.names
	switch isJSON := r.in.Format == pb.Format_FORMAT_JSON; {
	case r.in.Format == pb.Format_FORMAT_LINES, isJSON && r.command.UsesWhole():
		// Use the same name as for a single list of values, so that the key stays the same if the user moves the
		// list into a file.
		l.KeyColumns = []string{"1"}
		return
	case r.command.UsesWhole():
		l.KeyColumns = r.names
		return
	}
	l.used = []int{}
	for i := range r.names {
		if r.command.Uses(i) || r.names.Uses(l.Others, i) {
			l.used = append(l.used, i)
		}
	}
	slices.SortFunc(l.used, func(a, b int) int { return strings.Compare(r.names[a], r.names[b]) })
	for _, i := range l.used {
		l.KeyColumns = append(l.KeyColumns, r.names[i])
	}
}

// runValues runs the program for records that a Lister has found.
func (r *runs) runValues(ctx context.Context) error {
	if err := r.setNames(format.NamesOf(r.in.Columns)); err != nil {
		return err
	}
	for _, v := range r.in.Values {
		r.in.Parts = []processor.Part{{Name: v.File}} // for MILLRACE_FILE
		err := r.take(ctx, item{
			record: func() *processor.BadRecord { return format.NewBadRecord(v.File, v.Offset, v.Record, "") },
			values: func() (_ placeholder.Values, err error) {
				if v.Fault != "" {
					err = failedRun{processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s", v.Fault)}
				}
				return placeholder.Values{Whole: v.Whole, Columns: v.Columns, Number: v.Number}, err
			},
		})
		if err != nil {
			return err
		}
	}
	return nil
}
