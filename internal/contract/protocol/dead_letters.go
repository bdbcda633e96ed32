package protocol

import (
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
)

// DeadLetterRecord returns the bytes of a dead letter's record, whether or not they are UTF-8.
func DeadLetterRecord(letter *pb.DeadLetter) []byte {
	if binary := letter.GetBinaryRecord(); binary != nil {
		return binary
	}
	return []byte(letter.GetRecord())
}

// SetDeadLetterRecord stores a record in a dead letter: as text if it is UTF-8, so that it is
// readable in JSON, and as bytes otherwise.
func SetDeadLetterRecord(letter *pb.DeadLetter, record []byte) {
	if utf8.Valid(record) {
		letter.Content = &pb.DeadLetter_Record{Record: string(record)}
	} else {
		letter.Content = &pb.DeadLetter_BinaryRecord{BinaryRecord: record}
	}
}
