package format

import (
	"bytes"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
)

// NewRowGroupEncoder returns an encoder that makes each row group a complete Parquet file, for JoinRowGroups. It passes
// the files to take in order. A file's bytes are valid only during that call.
//
// Every row group repeats the dictionaries, so a short group at the end of each batch would make the joined file
// larger. The last full group therefore takes the remaining rows too, unless the options limit a group's rows.
func NewRowGroupEncoder(schema *arrow.Schema, o EncoderOptions, take func(file []byte) error) (Encoder, error) {
	stored := storedSchema(schema, pb.Format_FORMAT_PARQUET, o)
	e, err := newParquetEncoder(nil, schema, stored, o)
	if err != nil {
		return nil, err
	}
	e.joinsRest = o.Parquet.GetRowGroupSize() == 0
	e.take = func(group *rowGroup) error {
		if err := e.recordTypes(group.footer); err != nil {
			return err
		}
		if err := appendFooter(group.file, group.footer); err != nil {
			return err
		}
		return take(group.file.Bytes())
	}
	return storingEncoder{separateGroups{e}, stored}, nil
}

// separateGroups is a parquetEncoder without a file of its own.
type separateGroups struct{ *parquetEncoder }

// Close passes on the remaining row groups.
func (e separateGroups) Close() error { return e.flush() }

// JoinRowGroups appends a file of NewRowGroupEncoder to the rows that an encoder has got so far, without decoding
// it. It returns false, and does nothing, unless the encoder writes Parquet with the same schema. The caller must have
// checked the sizes that the file's footer declares.
func JoinRowGroups(to Encoder, file []byte) (joined bool, err error) {
	storing, _ := to.(storingEncoder)
	e, isParquet := storing.Encoder.(*parquetEncoder)
	if !isParquet {
		return false, nil
	}
	start, footer, err := cutFooter(file)
	if err != nil || !footer.Schema.Equals(e.footer.Schema) {
		return false, err
	}
	if err := e.flush(); err != nil {
		return false, err
	}
	e.noteRecordedArrays(footer)
	return true, e.appendGroup(&rowGroup{bytes.NewBuffer(start), footer})
}
