package command

import (
	"context"
	"errors"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Lister lists the values that each invocation of a program would get, without starting any process.
type Lister struct {
	// Step is the program.
	Step *workpb.CommandStep
	// Others is another template that is filled in from the same items, such as the name of their output files.
	// The columns that it uses are part of the key too.
	Others string
	// Visit is called for each record. The key holds the record's values that the placeholders refer to. It is nil
	// if the record can't be parsed.
	Visit func(key []string, value func() processor.Value) error
	// Columns and KeyColumns are set by Run. Columns has the column name for each entry of Value.Columns.
	// KeyColumns has the column name for each entry of the key that Visit gets.
	Columns, KeyColumns []string

	used []int // the key's columns; nil if the key is the whole record
}

// Run visits the records of an input.
func (l *Lister) Run(ctx context.Context, a *processor.Attempt, in processor.Input, _ processor.Output) error {
	r := &invocations{filler: filler{program: namedProgram(l.Step), attempt: a}, in: in, others: l.Others}
	r.take = func(_ context.Context, it item) error { return l.visit(r, it) }
	for _, part := range in.Parts {
		if err := r.runPart(ctx, part); err != nil {
			return err
		}
	}
	return nil
}

func (l *Lister) visit(r *invocations, it item) error {
	if l.Columns == nil {
		l.chooseKey(r)
	}
	r.index++
	values, err := it.values()
	v := processor.Value{Number: r.index, Whole: values.Whole, Columns: values.Columns}
	key := values.Whole
	switch _, isUnreadable := errors.AsType[failedInvocation](err); {
	case isUnreadable:
		v.Fault = err.Error()
		key = nil
	case err != nil:
		return err
	case l.used != nil:
		key = make([]string, len(l.used))
		for i, column := range l.used {
			key[i] = v.Columns[column]
		}
	}
	return l.Visit(key, func() processor.Value {
		// Get the record's position only on demand, because locating a row in its file is slow.
		record := it.record()
		v.File = record.File
		v.Offset = record.Offset
		v.Record = record.Record
		return v
	})
}

// chooseKey decides which columns form the key that identifies a record. It takes only the columns that
// placeholders use, sorted by name. The key then stays the same if the user adds, edits or reorders other columns.
func (l *Lister) chooseKey(r *invocations) {
	l.Columns = r.names
	switch isJSON := r.in.Format == pb.Format_FORMAT_JSON; {
	case r.in.Format == pb.Format_FORMAT_LINES, isJSON && r.command.UsesWhole():
		// Name the key column "1", which is also the name of a single list of values given in the job. The key
		// then stays the same if the user moves that list into a file.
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
func (r *invocations) runValues(ctx context.Context) error {
	if err := r.setNames(format.NamesOf(r.in.Columns)); err != nil {
		return err
	}
	for _, v := range r.in.Values {
		// Set the part's name, so that MILLRACE_FILE names the record's file.
		r.in.Parts = []processor.Part{{Name: v.File}}
		err := r.take(ctx, item{
			record: func() *processor.BadRecord { return format.NewBadRecord(v.File, v.Offset, v.Record, "") },
			values: func() (_ placeholder.Values, err error) {
				if v.Fault != "" {
					err = failedInvocation{processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s", v.Fault)}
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
