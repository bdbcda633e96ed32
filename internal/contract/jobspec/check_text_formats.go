package jobspec

import (
	"cmp"
	"errors"
	"fmt"
	"regexp/syntax"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// WhitespaceDelimiter is the CSV delimiter that stands for any run of spaces and tabs.
const WhitespaceDelimiter = `\s+`

// checkCSVDialect checks that the special bytes of a CSV dialect don't conflict.
func (c *specChecker) checkCSVDialect(s *pb.Source) {
	csv := s.GetCsv()
	if csv == nil {
		return
	}

	delimiter := csv.GetDelimiter()
	if delimiter == WhitespaceDelimiter {
		delimiter = " \t"
	}

	for _, field := range []struct{ name, value string }{
		{"delimiter", delimiter}, {"quote", csv.GetQuote()}, {"escape", csv.GetEscape()}, {"comment", csv.GetComment()},
		{"decimal", csv.GetDecimal()}, {"thousands", csv.GetThousands()},
	} {
		at := "source.csv." + field.name
		is := "is " + quoteTruncated(field.value)
		isNumberMark := field.name == "decimal" || field.name == "thousands"
		// A quoted number may contain the delimiter: "1,000".
		quotable := isNumberMark && (csv.Quote == nil || csv.GetQuote() != "")
		mustDifferFromDelimiter := field.name != "delimiter" && !quotable
		mustDifferFromQuote := field.name != "quote" && field.name != "escape" && field.name != "delimiter"

		switch {
		case field.value == "":
		case strings.ContainsAny(field.value, "\r\n"):
			c.addError(at, is, "use a byte other than a line end")
		case field.name == "quote" && field.value == " ":
			c.addError(at, is, "use another byte, because spaces around a quoted value are ignored")
		case isNumberMark && strings.ContainsAny(field.value, "0123456789+-eE"):
			c.addError(at, is, "use a byte that is not a digit, a sign or an exponent")
		case mustDifferFromDelimiter && strings.Contains(delimiter, field.value):
			c.addError(at, is+", which is also in source.csv.delimiter", "use different bytes")
		case mustDifferFromQuote && field.value == csv.GetQuote():
			c.addError(at, is+", which is also source.csv.quote", "use different bytes")
		}
	}

	if csv.GetThousands() == cmp.Or(csv.GetDecimal(), ".") {
		c.addError("source.csv.thousands", "is "+quoteTruncated(csv.GetThousands())+", which is also the decimal mark",
			"set source.csv.decimal to another byte")
	}
}

// checkRecordStartPattern checks source.record_start, the regular expression that marks the start of a multi-line
// record.
func (c *specChecker) checkRecordStartPattern(s *pb.Source) {
	const at = "source.record_start"
	pattern := s.GetRecordStart()
	if pattern == "" || len(pattern) > maxRegexpBytes { // a pattern that is too long is reported by the length check
		return
	}

	_, err := syntax.Parse(pattern, syntax.Perl)
	if wrong, ok := errors.AsType[*syntax.Error](err); ok {
		c.addError(at, "is not a regular expression", fmt.Sprintf("%s in %s", wrong.Code, quoteTruncated(wrong.Expr)))
	}
	if s.GetCsv() != nil {
		c.addError(at, "can't be used with source.csv", "it applies only to lines")
	}
}
