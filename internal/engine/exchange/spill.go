package exchange

import (
	"bytes"
	"context"
	"fmt"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// SpillIfTooLarge moves an inline output into the object with the given name, if the output is too large to travel in
// the attempt's outcome. That can happen with the list of a batch's partition files. After an error, o names an object
// that may not exist, so the caller must discard it.
func SpillIfTooLarge(ctx context.Context, to store.Store, name string, o *workpb.Output) error {
	data := o.GetInlineData()
	if len(data) <= maxInlineBytes {
		return nil
	}

	o.InlineData = nil
	o.Object = name
	o.ObjectBytes = int64(len(data))
	if err := to.Create(ctx, name, bytes.NewReader(data)); err != nil {
		return fmt.Errorf("write an output: %w", err)
	}
	return nil
}
