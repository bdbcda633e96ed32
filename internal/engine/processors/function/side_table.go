package function

import (
	"bytes"
	"slices"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ReadSideTable returns the records of the named side table of a batch.
func ReadSideTable[T, R any](batch *Input[R], name string) (records []T, _ error) {
	tables := batch.attempt.SideTables
	at := slices.IndexFunc(tables, func(t processor.SideTable) bool { return t.Name == name })
	if at < 0 {
		return nil, processor.Fatal("function %s: there is no table %q: add it with --table %[2]s=FILE", batch.attempt.functionName, name)
	}
	read, _, err := newRecordReader[T]()
	if err != nil {
		return nil, processor.Fatal("function %s: the table %s: %v", batch.attempt.functionName, name, err)
	}

	attempt := &attemptState{functionName: batch.attempt.functionName, Attempt: tables[at].NewReadAttempt(), in: tables[at].Input}
	attempt.step = &workpb.FunctionStep{PassesContent: attempt.in.IsRecordPerFile}
	err = read(batch.ctx, attempt, func(record T) error {
		if text, ok := any(record).([]byte); ok { // copy the text, because the reader reuses its memory
			record = any(bytes.Clone(text)).(T)
		}
		records = append(records, record)
		return nil
	})
	return records, err
}
