package lakehouse

import (
	"context"
	"crypto/rand"
	"errors"
	"io/fs"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/processor"
)

// checkConditionalWrites refuses a Delta table in a bucket whose server lets the same object be created twice. A commit
// creates the next file of the log, so on such a server two concurrent commits would both succeed, and one would
// replace the other. An Iceberg table needs no check, because its catalog orders the commits.
func (t *TableSink) checkConditionalWrites(ctx context.Context) error {
	if t.isIceberg() || !location.IsURL(t.folderOrURL) {
		return nil
	}

	// The name is random, so that another attempt's check cannot delete the object between the two writes.
	b, key, err := t.dataRoots.WritableBucket(t.dataFolder().StagedPath("probe-" + rand.Text()))
	if err != nil {
		return processor.Ineligible("the output folder: %v", err)
	}
	if err := b.Create(ctx, key, strings.NewReader("first")); err != nil {
		return err
	}
	defer func() { _ = b.Delete(ctx, key) }() // a leftover is harmless, because readers skip the staging folder

	err = b.Create(ctx, key, strings.NewReader("second"))
	if errors.Is(err, fs.ErrExist) {
		return nil
	} else if err != nil {
		return err
	}
	return processor.Fatal("cannot commit to the table %s: its server ignores conditional writes, so concurrent commits would lose rows; "+
		"use a server that supports them (If-None-Match on S3), or write plain files", t.folderOrURL)
}
