package format

import (
	"bytes"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
)

// NewRowGroupFileEncoder returns an encoder that makes each row group a complete Parquet file, for TryAppendRowGroups.
// It passes the files to emit in order. A file's bytes are valid only during that call.
//
// Every row group repeats the dictionaries, so a short group at the end of each batch would make the joined file
// larger. The last full group therefore takes the remaining rows too, unless the options limit a group's rows.
func NewRowGroupFileEncoder(schema *arrow.Schema, o EncoderOptions, emit func(file []byte) error) (Encoder, error) {
	stored := toStoredSchema(schema, pb.Format_FORMAT_PARQUET, o)
	e, err := newParquetEncoder(nil, schema, stored, o)
	if err != nil {
		return nil, err
	}

	e.mergesFinalShortGroup = o.Parquet.GetRowGroupSize() == 0
	e.emitRowGroup = func(group *encodedRowGroup) error {
		if err := e.updateFooterSchema(group.footer); err != nil {
			return err
		}
		if err := appendFooter(group.file, group.footer); err != nil {
			return err
		}
		return emit(group.file.Bytes())
	}
	return castingEncoder{rowGroupFileEncoder{e}, stored}, nil
}

// rowGroupFileEncoder is a parquetEncoder without a file of its own.
type rowGroupFileEncoder struct{ *parquetEncoder }

// Close emits the remaining row groups.
func (e rowGroupFileEncoder) Close() error { return e.flush() }

// TryAppendRowGroups appends a file of NewRowGroupFileEncoder to the rows that an encoder has received so far, without
// decoding it. It returns false, and does nothing, unless the encoder writes Parquet with the same schema. The caller
// must have checked the sizes that the file's footer declares.
func TryAppendRowGroups(to Encoder, file []byte) (joined bool, err error) {
	casting, _ := to.(castingEncoder)
	e, isParquet := casting.Encoder.(*parquetEncoder)
	if !isParquet {
		return false, nil
	}

	beforeFooter, footer, err := splitParquetFooter(file)
	if err != nil || !footer.Schema.Equals(e.footer.Schema) {
		return false, err
	}

	// Write the buffered rows first, so that the rows stay in order.
	if err := e.flush(); err != nil {
		return false, err
	}
	e.forgetSizesMissingInFooter(footer)
	return true, e.writeRowGroup(&encodedRowGroup{bytes.NewBuffer(beforeFooter), footer})
}
