// Each store has its own entry point, so that an application needs only the frameworks that it uses.
export { NoRoomError, OutcomeUnknownError, TableError } from './errors'
export { Table, type TableOptions } from './table'
