// Package tables tests tables, databases and archives with the whole program, against the answers of other
// readers and writers.
package tables
