// Package tables tests Delta and Iceberg tables with the whole program, against the tables and the answers of
// other readers and writers.
package tables
