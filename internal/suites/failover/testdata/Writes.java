import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;

/** Writes through a pool until its standard input ends. It prints each error, and the first write after it. */
public class Writes {
    public static void main(String[] args) throws Exception {
        HikariConfig config = new HikariConfig();
        config.setJdbcUrl("jdbc:postgresql://" + System.getenv("PGHOST") + ":" + System.getenv("PGPORT") + "/" + System.getenv("PGDATABASE"));
        config.setUsername(System.getenv("PGUSER"));
        config.setPassword(System.getenv("PGPASSWORD"));
        config.setMaximumPoolSize(1);
        boolean wrote = false;
        try (HikariDataSource pool = new HikariDataSource(config)) {
            while (System.in.available() == 0) {
                try (Connection db = pool.getConnection(); Statement insert = db.createStatement()) {
                    insert.execute("INSERT INTO writes VALUES (1)");
                    if (!wrote) System.out.println("wrote");
                    wrote = true;
                } catch (SQLException e) {
                    System.out.println("error " + e.getSQLState());
                    wrote = false;
                }
                Thread.sleep(10);
            }
        }
    }
}
