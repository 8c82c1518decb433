<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>rs.dynamo</groupId>
    <artifactId>dynamo-kv-parent</artifactId>
    <version>0.1.0</version>
  </parent>
  <artifactId>dynamo-kv</artifactId>

  <properties>
    <!-- Code that 3.25 generates also runs with 4.x: https://protobuf.dev/support/cross-version-runtime-guarantee/ -->
    <protobuf.version>3.25.8</protobuf.version>
    <opentelemetry.version>1.68.0</opentelemetry.version>
    <junit.version>5.14.5</junit.version>
    <maven.test.skip>true</maven.test.skip>
  </properties>

  <dependencies>
    <dependency>
      <groupId>io.grpc</groupId><artifactId>grpc-netty-shaded</artifactId><version>1.85.1</version>
    </dependency>
    <dependency>
      <groupId>com.google.protobuf</groupId><artifactId>protobuf-java</artifactId><version>${protobuf.version}</version>
    </dependency>
    <!-- Optional: used if the application provides them. -->
    <dependency>
      <groupId>io.opentelemetry</groupId><artifactId>opentelemetry-api</artifactId>
      <version>${opentelemetry.version}</version><scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter-api</artifactId>
      <version>${junit.version}</version><scope>provided</scope>
    </dependency>

    <dependency>
      <groupId>io.opentelemetry</groupId><artifactId>opentelemetry-sdk-testing</artifactId>
      <version>${opentelemetry.version}</version><scope>test</scope>
    </dependency>
    <dependency>
      <groupId>com.google.code.gson</groupId><artifactId>gson</artifactId><version>2.13.2</version>
      <scope>test</scope>
    </dependency>
  </dependencies>

  <build>
    <extensions>
      <extension><groupId>kr.motd.maven</groupId><artifactId>os-maven-plugin</artifactId><version>1.7.1</version></extension>
    </extensions>
    <plugins>
      <!-- The messages move to an internal package, because an application may generate code from the same file. -->
      <plugin>
        <artifactId>maven-antrun-plugin</artifactId><version>3.1.0</version>
        <executions>
          <execution>
            <phase>initialize</phase>
            <goals><goal>run</goal></goals>
            <configuration>
              <target>
                <copy file="${project.basedir}/../../../proto/proto/dynamo/v1/kv.proto" encoding="UTF-8"
                      tofile="${project.build.directory}/proto/rs/dynamo/kv/internal/kv.proto">
                  <filterchain>
                    <replaceregex pattern="^package .*" replace="package rs.dynamo.kv.internal;"/>
                    <replaceregex pattern="^option .*" replace=""/>
                  </filterchain>
                </copy>
              </target>
            </configuration>
          </execution>
        </executions>
      </plugin>
      <plugin>
        <groupId>org.xolstice.maven.plugins</groupId><artifactId>protobuf-maven-plugin</artifactId><version>0.6.1</version>
        <configuration>
          <protoSourceRoot>${project.build.directory}/proto</protoSourceRoot>
          <protocArtifact>com.google.protobuf:protoc:${protobuf.version}:exe:${os.detected.classifier}</protocArtifact>
          <attachProtoSources>false</attachProtoSources>
        </configuration>
        <executions><execution><goals><goal>compile</goal></goals></execution></executions>
      </plugin>
      <plugin>
        <artifactId>maven-jar-plugin</artifactId>
        <configuration>
          <archive><manifestEntries><Automatic-Module-Name>rs.dynamo.kv</Automatic-Module-Name></manifestEntries></archive>
        </configuration>
      </plugin>
      <plugin>
        <artifactId>maven-source-plugin</artifactId><version>3.3.1</version>
        <executions><execution><goals><goal>jar-no-fork</goal></goals></execution></executions>
      </plugin>
      <plugin>
        <groupId>com.diffplug.spotless</groupId><artifactId>spotless-maven-plugin</artifactId><version>3.5.0</version>
        <configuration>
          <lineEndings>UNIX</lineEndings>
          <java><palantirJavaFormat><version>2.89.0</version></palantirJavaFormat></java>
        </configuration>
      </plugin>
    </plugins>
  </build>

  <profiles>
    <!-- Used by ../test, which also fails on warnings. A plain install needs no dynamo-local. -->
    <profile>
      <id>check</id>
      <properties><maven.test.skip>false</maven.test.skip></properties>
      <build>
        <plugins>
          <plugin>
            <artifactId>maven-compiler-plugin</artifactId>
            <configuration><compilerArgs><arg>-Xlint:all</arg></compilerArgs></configuration>
          </plugin>
          <plugin><artifactId>maven-dependency-plugin</artifactId><version>3.8.1</version></plugin>
        </plugins>
      </build>
    </profile>
  </profiles>
</project>
