// Package tables has end-to-end tests for tables, databases and archives. It compares Millrace's results with the
// results of other programs that read and write the same data.
package tables
