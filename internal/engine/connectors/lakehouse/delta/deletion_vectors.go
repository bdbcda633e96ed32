package delta

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"strings"

	"github.com/RoaringBitmap/roaring/v2/roaring64"
	"github.com/google/uuid"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file locates and reads deletion vectors. A deletion vector is a roaring bitmap of the row numbers that were
// deleted from one data file. A small one is stored inline in the log, in Z85, a text encoding of 4 bytes as 5
// characters. In a file, each vector is framed as follows:
//
//	length (4 bytes) | magic number (4) | bitmap | CRC-32 of the magic number and the bitmap (4)

const (
	deletionVectorMagic    = 1681511377
	maxDeletionVectorBytes = 256 << 20
	z85UUIDLength          = 20 // the length of a UUID in Z85 encoding
	z85Alphabet            = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
)

// deletionVector says where the deletion vector of a file is.
type deletionVector struct {
	StorageType      string `json:"storageType"`
	PathOrInlineData string `json:"pathOrInlineDv"`
	Offset           *int32 `json:"offset,omitzero"`
	SizeBytes        int32  `json:"sizeInBytes"`
	DeletedRowCount  int64  `json:"cardinality"`
}

// uniqueID returns an ID that distinguishes the deletion vectors of one file. It returns "" if v is nil.
func (v *deletionVector) uniqueID() string {
	switch {
	case v == nil:
		return ""
	case v.Offset == nil:
		return v.StorageType + v.PathOrInlineData
	}
	return fmt.Sprintf("%s%s@%d", v.StorageType, v.PathOrInlineData, *v.Offset)
}

// locateDeletionVector describes the deletion vector of a data file. The argument rows is the data file's row count, or
// -1 if unknown. If the vector is stored in a file, the returned byte range also covers the length field before the
// vector, and the checksum after it.
func (t *Table) locateDeletionVector(a *addAction, rows int64) (ref lake.DeletedRowsRef, err error) {
	v := a.DeletionVector
	// The offset defaults to 1, because byte 0 of a vector file holds the format version.
	ref = lake.DeletedRowsRef{Kind: lake.DeltaDeletionVector, DeletedRowCount: v.DeletedRowCount, Offset: 1, Length: int64(v.SizeBytes) + 8}
	if v.Offset != nil {
		ref.Offset = int64(*v.Offset)
	}
	hasValidSizes := v.SizeBytes > 0 && v.DeletedRowCount >= 0 && ref.Offset >= 0
	isValid := hasValidSizes && (rows < 0 || v.DeletedRowCount <= rows)

	switch v.StorageType {
	case "i": // inline
		decoded := decodeZ85(v.PathOrInlineData)
		isValid = isValid && len(decoded) >= int(v.SizeBytes)
		if isValid {
			ref.InlineVector = decoded[:v.SizeBytes]
			ref.Offset = 0
			ref.Length = 0
		}
	case "p": // in a file with an absolute path
		ref.Path, err = resolveFileURI(t.folder, v.PathOrInlineData, t.extraFolders...)
	case "u": // in a file of the table, given as an optional subfolder followed by a UUID
		cut := max(len(v.PathOrInlineData)-z85UUIDLength, 0)
		id, invalid := uuid.FromBytes(decodeZ85(v.PathOrInlineData[cut:]))
		isValid = isValid && invalid == nil
		ref.Path, err = resolveFileURI(t.folder, escapePathAsURI(location.Join(v.PathOrInlineData[:cut], "deletion_vector_"+id.String()+".bin")))
	default:
		return ref, t.fatalErrorf("has a deletion vector of the storage type %.40q, which Millrace can't read", v.StorageType)
	}

	if !isValid {
		return ref, t.corruptLogErrorf("the deletion vector of %.200q is not valid", a.Path)
	}
	return ref, err
}

// decodeZ85 decodes text in the Z85 encoding. It returns nil if the text is not valid.
func decodeZ85(text string) (decoded []byte) {
	if len(text)%5 != 0 {
		return nil
	}
	for ; text != ""; text = text[5:] {
		var n uint64
		for _, b := range []byte(text[:5]) {
			digit := strings.IndexByte(z85Alphabet, b)
			n = n*85 + uint64(digit)
			if digit < 0 || n > math.MaxUint32 {
				return nil
			}
		}
		decoded = binary.BigEndian.AppendUint32(decoded, uint32(n))
	}
	return decoded
}

// ReadDeletedRows returns the numbers of the rows that a deletion vector deletes.
func ReadDeletedRows(ctx context.Context, storage lake.Storage, ref lake.DeletedRowsRef) (*roaring64.Bitmap, error) {
	damaged := func(err error) error {
		if ref.Path == "" {
			return processor.Fatal("a deletion vector in the table's log is damaged: %v", err)
		}
		return processor.Fatal("the deletion vector at byte %d of %s is damaged: %v", ref.Offset, ref.Path, err)
	}

	encoded := ref.InlineVector
	if ref.Path != "" {
		file, err := storage.Open(ctx, ref.Path)
		if err != nil {
			return nil, err
		}
		defer file.Close()
		if ref.Offset < 0 || ref.Length < 8 || ref.Length > file.Size()-ref.Offset {
			return nil, damaged(fmt.Errorf("it can't have %d bytes", ref.Length))
		} else if ref.Length > maxDeletionVectorBytes {
			return nil, processor.Fatal("%s %v: compact the table", ref.Path, lake.LimitErrorf("a deletion vector has more than %d MiB", maxDeletionVectorBytes>>20))
		}

		framed := make([]byte, ref.Length)
		if _, err := io.ReadFull(io.NewSectionReader(file, ref.Offset, ref.Length), framed); err != nil {
			return nil, err
		}
		encoded = framed[4 : ref.Length-4]
		if int(binary.BigEndian.Uint32(framed)) != len(encoded) ||
			binary.BigEndian.Uint32(framed[ref.Length-4:]) != crc32.ChecksumIEEE(encoded) {
			return nil, damaged(errors.New("its length or its checksum is wrong"))
		}
	}

	rows, err := decodeDeletionVector(encoded, ref.DeletedRowCount)
	if err != nil {
		return nil, damaged(err)
	}
	return rows, nil
}

// decodeDeletionVector decodes a bitmap, and checks that it has count rows. A count of -1 skips the check.
func decodeDeletionVector(encoded []byte, count int64) (_ *roaring64.Bitmap, err error) {
	defer recoverAsError(&err)
	if len(encoded) < 12 || binary.LittleEndian.Uint32(encoded) != deletionVectorMagic {
		return nil, errors.New("its format is unknown")
	}

	rows := roaring64.New()
	if _, err := rows.ReadFrom(bytes.NewReader(encoded[4:])); err != nil {
		return nil, err
	}
	if err := rows.Validate(); err != nil {
		return nil, err
	}
	if found := rows.GetCardinality(); count >= 0 && found != uint64(count) {
		return nil, fmt.Errorf("it has %d rows, and the log says %d", found, count)
	}
	return rows, nil
}

// recoverAsError turns a panic into an error. The decoders of bitmaps and of Parquet panic on some damaged input.
func recoverAsError(err *error) {
	cause := recover()
	if limit, is := cause.(lake.LimitError); is {
		*err = limit
	} else if cause != nil {
		*err = fmt.Errorf("%.200v", fmt.Sprint(cause))
	}
}
