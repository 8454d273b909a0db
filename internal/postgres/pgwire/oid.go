package pgwire

// The OIDs of built-in types.
const (
	OIDBool         = 16
	OIDInt8         = 20
	OIDInt2         = 21
	OIDInt4         = 23
	OIDText         = 25
	OIDUnknown      = 705
	OIDTextArray    = 1009
	OIDVarcharArray = 1015
	OIDBpchar       = 1042
	OIDVarchar      = 1043
	OIDInterval     = 1186
	OIDNumeric      = 1700
	OIDVoid         = 2278
	OIDUUID         = 2950
)
